//! `KEYS` reads one state of each shard, and `SCAN` ends.

use std::collections::BTreeSet;

use redis::{Commands, Connection, cmd, pipe};

use super::{MANY, during, fill};
use crate::common::node::url_of;
use crate::common::resp::connect;
use crate::common::world::{World, port_of, redis};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn keys_has_one_name_of_a_key_that_is_renamed_meanwhile() {
    let mut world = World::new();
    let ([_group], coordinator) = world.cluster([1]).await;
    let [mut reader, mut writer] = [(); 2].map(|()| connect(&coordinator.url));
    fill(&coordinator.url, 0, MANY);
    assert_eq!(writer.call("SET a-name 1"), "OK");

    let list = || {
        for _ in 0..20 {
            let names = reader.call("KEYS *-name");
            assert!(names == "[a-name]" || names == "[z-name]", "{names}");
        }
    };
    let mut renames = ["RENAME a-name z-name", "RENAME z-name a-name"].into_iter().cycle();
    let replies = during(list, || writer.call(renames.next().expect("it has no end")));
    assert!(replies.len() > 2 && replies.iter().all(|reply| reply == "OK"), "{replies:?}");
}

const JOBS: usize = 1000;
/// The writer is four times as fast as a page of the default size.
const JOBS_PER_PAGE: usize = 40;
/// Redis needs about a hundred.
const PAGES_MAX: usize = 1000;

/// Scans a database whose jobs are replaced by newer ones after each page. The other keys lie
/// before and behind the jobs, and are overwritten all the time.
fn scan_beside_a_writer(url: &str, mut page: impl FnMut(u64) -> (u64, Vec<String>)) {
    let job = |number: usize| format!("job:{number:08}");
    let lasting: BTreeSet<String> =
        (0..50).flat_map(|number| [format!("cart:{number}"), format!("user:{number}")]).collect();
    let mut writer = redis(url);
    let mut fill = pipe();
    for key in (0..JOBS).map(job).chain(lasting.iter().cloned()) {
        fill.set(key, 0);
    }
    fill.exec(&mut writer).expect("written");

    let mut found = BTreeSet::new();
    let mut cursor = 0;
    for (number, overwritten) in (0..PAGES_MAX).zip(lasting.iter().cycle()) {
        let (next, keys) = page(cursor);
        found.extend(keys);
        if next == 0 {
            assert_eq!(lasting.difference(&found).next(), None);
            return cmd("FLUSHALL").exec(&mut writer).expect("flushed");
        }
        cursor = next;

        let mut changes = pipe();
        for oldest in number * JOBS_PER_PAGE..(number + 1) * JOBS_PER_PAGE {
            changes.set(job(JOBS + oldest), 0).del(job(oldest));
        }
        changes.exec(&mut writer).expect("written");
        writer.set::<_, _, ()>(overwritten, number).expect("written");
    }
    panic!("the scan has not ended after {PAGES_MAX} pages");
}

fn scan(client: &mut Connection, cursor: u64) -> (u64, Vec<String>) {
    cmd("SCAN").arg(cursor).query(client).expect("a page")
}

async fn scans_end(shards: usize) {
    let mut world = World::new();
    let dev = world.start_dev(shards).await;
    let mut clients = [0, 1, 2].map(|node| redis(&url_of(port_of(&dev.url) + node)));
    scan_beside_a_writer(&dev.url, |cursor| scan(&mut clients[0], cursor));

    // Behind a load balancer, each page comes from another node.
    scan_beside_a_writer(&dev.url, |cursor| {
        clients.rotate_left(1);
        scan(&mut clients[0], cursor)
    });

    scan_beside_a_writer(&dev.url, |cursor| {
        let script = "return redis.call('scan', ARGV[1])";
        cmd("EVAL").arg((script, 0, cursor)).query(&mut clients[0]).expect("a page")
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_scan_of_one_shard_outruns_a_writer_whose_names_ascend() {
    scans_end(1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_scan_of_three_shards_outruns_a_writer_whose_names_ascend() {
    scans_end(3).await;
}
