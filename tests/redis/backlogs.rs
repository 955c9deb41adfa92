//! Workers can catch up with a backlog, even if it is large, or fills the memory of the server.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;

use redis::{Commands, Connection, FromRedisValue, RedisResult, Value, cmd, pipe};

use crate::common::world::{World, redis};

const MIB: usize = 1024 * 1024;

fn call<T: FromRedisValue>(client: &mut Connection, command: &str) -> RedisResult<T> {
    let mut argv = command.split(' ');
    cmd(argv.next().expect("a name")).arg(argv.collect::<Vec<_>>()).query(client)
}

/// Adds entries with the ids 1, 2, 3 and so on to the stream `jobs`.
fn add_entries(client: &mut Connection, count: usize) {
    let mut entries = pipe();
    for id in 1..=count {
        entries.cmd("XADD").arg("jobs").arg(id).arg(&["job", "x"]);
    }
    entries.exec(client).expect("added");
}

/// Does some work while three other clients send a command again and again.
fn while_others_send<T>(command: &str, url: &str, work: impl FnOnce() -> T) -> T {
    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        for _ in 0..3 {
            let mut other = redis(url);
            let is_done = &is_done;
            scope.spawn(move || {
                while !is_done.load(Relaxed) {
                    call::<Value>(&mut other, command).expect(command);
                }
            });
        }
        let result = work();
        is_done.store(true, Relaxed);
        result
    })
}

/// Schedulers ask for the next few jobs that are due, as in Sidekiq and `BullMQ`.
#[tokio::test(flavor = "multi_thread")]
async fn the_first_due_job_is_found_although_all_would_not_fit_into_a_reply() {
    let mut world = World::new();
    let group = world.start_group("group", 1, &[]).await;
    let coordinator = world.start_coordinator([&group]).await;
    let mut client = redis(&coordinator.url);
    let job = |number: usize| format!("{number:02}{}", ".".repeat(MIB));
    for number in 0..20 {
        let () = client.zadd("due", job(number), number).expect("added");
    }
    for (command, first) in [
        ("ZRANGEBYSCORE due -inf 100 LIMIT 0 1", 0),
        ("ZRANGE due 100 -inf BYSCORE REV LIMIT 18 1", 1),
        ("ZRANGEBYLEX due (01 + LIMIT 0 1", 1),
        ("EVAL return(redis.call('ZRANGEBYSCORE','due','(0',100,'LIMIT',0,1)) 0", 1),
    ] {
        let found: Vec<String> = call(&mut client, command).expect(command);
        assert!(found == [job(first)], "{command}");
    }
    assert_eq!(call(&mut client, "ZCOUNT due -inf (19"), Ok(19));
}

#[tokio::test(flavor = "multi_thread")]
async fn pending_entries_are_found_while_producers_add_others() {
    /// The id, the consumer, the idle time and the number of deliveries.
    type Pending = (String, String, u64, u64);
    const PENDING: usize = 2_000;
    let mut world = World::new();
    let group = world.start_group("group", 1, &[]).await;
    let coordinator = world.start_coordinator([&group]).await;
    let mut client = redis(&coordinator.url);
    add_entries(&mut client, PENDING);
    let () = call(&mut client, "XGROUP CREATE jobs workers 0").expect("created");
    for (consumer, count) in [("ann", PENDING - 1), ("bob", 1)] {
        let read = format!("XREADGROUP GROUP workers {consumer} COUNT {count} STREAMS jobs >");
        call::<Value>(&mut client, &read).expect("entries");
    }
    let found = while_others_send("XADD jobs * job x", &coordinator.url, || {
        let find = |_| call(&mut client, "XPENDING jobs workers - + 10 bob");
        (0..10).map(find).collect::<RedisResult<Vec<Vec<Pending>>>>()
    });
    for pending in found.expect("a reply") {
        assert!(matches!(&pending[..], [(id, ..)] if *id == format!("{PENDING}-0")), "{pending:?}");
    }
    assert_eq!(call(&mut client, "XGROUP DELCONSUMER jobs workers ann"), Ok(PENDING - 1));
}

#[tokio::test(flavor = "multi_thread")]
async fn consumers_go_on_when_producers_get_no_memory() {
    let mut world = World::new();
    let mut group = world.start_group("group", 1, &[]).await;
    let coordinator = world.start_coordinator([&group]).await;
    let mut client = redis(&coordinator.url);
    add_entries(&mut client, 2_000);
    let () = call(&mut client, "XGROUP CREATE jobs workers 0").expect("created");
    group.nodes[0].launch.env.push(("SAGE_MAX_MEMORY".into(), "1MiB".into()));
    group.restart_all().await;
    group.leader().await;
    let is_full = |result: RedisResult<Value>| match result {
        Ok(_) => false,
        Err(error) if error.code() == Some("OOM") => true,
        Err(error) => panic!("{error}"),
    };
    assert!(is_full(call(&mut client, "XADD jobs * job x")));
    assert!(is_full(call(&mut client, "XGROUP CREATE new workers $ MKSTREAM")));
    assert!(is_full(call(&mut client, "XGROUP CREATECONSUMER jobs workers bob")));
    assert!(!is_full(call(&mut client, "XREADGROUP GROUP workers ann STREAMS jobs >")));
    assert_eq!(call(&mut client, "XACK jobs workers 1"), Ok(1));
    assert_eq!(call(&mut client, "XGROUP DESTROY jobs workers"), Ok(1));
}

/// Celery returns the tasks of a worker that has failed like this.
#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_changes_long_lists_in_any_groups() {
    let mut world = World::new();
    let groups = [world.start_group("a", 1, &[]).await, world.start_group("b", 1, &[]).await];
    let coordinator = world.start_coordinator(&groups).await;
    let mut client = redis(&coordinator.url);
    // One of them is in the group that prepares.
    let mut lists = HashMap::new();
    for name in (0..100).map(|number| format!("list-{number}")) {
        let route = format!("{}/route?key={name}", coordinator.url);
        let route = world.http.call("GET", &route, "").await.expect(200).json();
        lists.insert(route["shard"].to_string(), name);
    }
    assert_eq!(lists.len(), 2);
    let mut transaction = pipe();
    for list in lists.values() {
        for _ in 0..17 {
            let () = client.rpush(list, ".".repeat(MIB)).expect("pushed");
        }
        transaction.lpush(list, "job").expire(list, 1000);
    }
    assert_eq!(transaction.atomic().query(&mut client), Ok((18, true, 18, true)));
    for list in lists.values() {
        assert_eq!(client.lpop(list, None), Ok("job".to_owned()));
    }
}

/// `BullMQ` moves up to a thousand due jobs in one script, and rq all of them in one transaction.
#[tokio::test(flavor = "multi_thread")]
async fn scripts_and_transactions_handle_many_jobs_in_any_groups() {
    let mut world = World::new();
    let (_group, coordinator) = world.cluster([1]).await;
    promote(&mut redis(&coordinator.url), 1_200);
    // Each call of a cross-shard script takes a round trip, which is slow on a busy machine.
    let mut world = World::new();
    let (_groups, coordinator) = world.cluster([1, 1]).await;
    promote(&mut redis(&coordinator.url), 60);
}

/// Schedules jobs of 30 owners in a transaction, and moves them to a list in a script.
fn promote(client: &mut Connection, jobs: usize) {
    const PROMOTE: &str = "
        local due = redis.call('ZRANGE', KEYS[1], 0, -1)
        for _, job in ipairs(due) do
            local owner = redis.call('GET', 'job:' .. job)
            if owner then redis.call('INCR', 'promoted:' .. owner) end
        end
        redis.call('DEL', KEYS[1])
        return redis.call('RPUSH', KEYS[2], unpack(due))";
    let mut schedule = pipe();
    for job in 0..jobs {
        schedule.set(format!("job:{job}"), job % 30).zadd("due", job, job);
    }
    schedule.atomic().exec(client).expect("scheduled");
    let promoted = cmd("EVAL").arg(PROMOTE).arg(&["2", "due", "waiting"]).query(client);
    assert_eq!(promoted, Ok(jobs));
    let owners: Vec<String> = (0..30).map(|owner| format!("promoted:{owner}")).collect();
    assert_eq!(client.mget(owners), Ok(vec![jobs / 30; 30]));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_on_many_keys_succeeds_while_others_write_one_of_them() {
    let mut world = World::new();
    let group = world.start_group("group", 1, &[]).await;
    let coordinator = world.start_coordinator([&group]).await;
    let mut transaction = pipe();
    for job in 0..1_100 {
        transaction.append(format!("job:{job}"), "due");
    }
    transaction.atomic().strlen("count");
    let mut client = redis(&coordinator.url);
    let done = while_others_send("INCR count", &coordinator.url, || transaction.exec(&mut client));
    assert_eq!((done, client.get("job:0")), (Ok(()), Ok("due".to_owned())));
}
