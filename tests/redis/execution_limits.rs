//! A request is bounded in time, memory and written bytes, and one that exceeds a bound changes
//! nothing. It has no other limits that Redis lacks. All tests run with one group and with three.

use std::time::{Duration, Instant};
use std::{fs, thread};

use redis::{Commands, Value, cmd, pipe};

use crate::common::node::Node;
use crate::common::resp::connect;
use crate::common::world::{World, redis};
use crate::redis::execution::{dev, pair, replicated, with_one_and_three_groups};
use crate::security::hostile_clients::memory_kb;

const MIB: usize = 1 << 20;
/// A request executes for at most 3 s. The rest is for a busy machine.
const REPLY_TIME_MAX: Duration = Duration::from_secs(7);
/// What a server may use for one request, in kB.
const MEMORY_KB_MAX: u64 = 500_000;

with_one_and_three_groups! {
    #[ignore = "slow"]
    a_script_that_exceeds_a_limit_changes_nothing,
    the_garbage_of_a_script_does_not_count_as_its_memory,
    #[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: /proc")]
    a_small_change_of_a_long_string_logs_little,
    #[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: /proc")]
    an_expensive_command_fails_in_time_and_causes_no_election,
    full_memory_refuses_only_what_redis_refuses,
    scripts_keep_all_their_writes_at_full_memory,
    transactions_and_scripts_can_have_many_commands_and_keys,
    large_collections_can_be_written_and_renamed,
}

async fn a_script_that_exceeds_a_limit_changes_nothing(groups: usize) {
    const MANY_BYTES: &str = "
        redis.call('SET', KEYS[2], 'written')
        local element = string.rep('x', 1024 * 1024)
        for number = 1, 66 do redis.call('RPUSH', '{' .. KEYS[1] .. '}' .. number % 2, element) end";
    const MANY_ELEMENTS: &str = "
        redis.call('SET', KEYS[2], 'written')
        local elements = {}
        for number = 1, 1000 do elements[number] = 'an element with number ' .. number end
        for _ = 1, 1000 do redis.call('RPUSH', KEYS[1], unpack(elements)) end";
    let mut world = World::new();
    let dev = dev(&mut world, groups).await;
    let keys = pair(&world, &dev.url, "key").await;
    let mut client = redis(&dev.url);

    let result = cmd("EVAL").arg(MANY_BYTES).arg(2).arg(&keys).exec(&mut client);
    let error = result.expect_err("too many bytes").to_string();
    assert!(error.contains("can write at most 64 MiB"), "{error}");
    assert_eq!(cmd("DBSIZE").query(&mut client), Ok(0));

    // With three groups, the coordinator rejects this command without a round trip.
    let endless = "redis.call('SET', KEYS[2], 'written')
        while ARGV[1] == 'on' do redis.pcall('LMOVE', KEYS[1], KEYS[2], 'x', 'y') end
        redis.call('DEL', KEYS[2])";
    let mut run = |switch| cmd("EVAL").arg(endless).arg(2).arg(&keys).arg(switch).exec(&mut client);
    assert_eq!(run("off"), Ok(()));
    run("on").expect_err("a timeout");
    assert_eq!(cmd("DBSIZE").query(&mut client), Ok(0));

    // Whether this exceeds the time depends on the machine.
    let result = cmd("EVAL").arg(MANY_ELEMENTS).arg(2).arg(&keys).exec(&mut client);
    let state: (usize, bool) =
        pipe().atomic().llen(&keys[0]).exists(&keys[1]).query(&mut client).expect("replies");
    match result.map_err(|error| error.to_string()) {
        Ok(()) => assert_eq!(state, (1_000_000, true)),
        Err(error) if error.contains("outcome") => {
            assert!(matches!(state, (0, false) | (1_000_000, true)), "{state:?}");
        }
        Err(error) => assert_eq!(state, (0, false), "{error}"),
    }
}

/// The bytes that a process has written so far.
fn written_bytes(node: &Node) -> usize {
    let pid = node.process.as_ref().expect("it runs").child.id();
    let io = fs::read_to_string(format!("/proc/{pid}/io")).expect("it runs");
    let written = io.lines().find_map(|line| line.strip_prefix("wchar: "));
    written.and_then(|bytes| bytes.parse().ok()).expect("a number")
}

async fn a_small_change_of_a_long_string_logs_little(groups: usize) {
    const LENGTH: usize = 4 * MIB;
    const ROUNDS: usize = 30;
    let mut world = World::new();
    let dev = dev(&mut world, groups).await;
    let mut client = redis(&dev.url);
    let mut value = vec![0_u8; LENGTH];
    rand::fill(&mut value[ROUNDS..]);
    let start = written_bytes(&dev);
    client.set::<_, _, ()>("long", &value).expect("written");
    let before = written_bytes(&dev);
    assert!(before - start >= LENGTH - ROUNDS, "writes to the log are not counted");
    for round in 0..ROUNDS {
        assert_eq!(client.setbit("long", 8 * round, true), Ok(false));
        assert_eq!(client.append("long", "x"), Ok(LENGTH + round + 1));
        value[round] = 0x80;
        value.push(b'x');
    }
    // Each group may prepare a segment of its log meanwhile.
    let written = written_bytes(&dev) - before;
    assert!(written < ROUNDS * LENGTH, "{written} bytes");
    assert!(client.get::<_, Vec<u8>>("long").expect("a value") == value);
}

async fn an_expensive_command_fails_in_time_and_causes_no_election(groups: usize) {
    let mut world = World::new();
    let (groups, coordinator) = replicated(&mut world, groups).await;
    let mut client = redis(&coordinator.url);
    client.rpush::<_, _, ()>("list", (0..20_000).collect::<Vec<u32>>()).expect("pushed");
    client.sadd::<_, _, ()>("set", vec![b'x'; MIB]).expect("added");
    let terms = async || {
        let mut terms = Vec::new();
        for group in &groups {
            terms.push(group.status(group.leader().await).await.expect("a status").term);
        }
        terms
    };
    let before = terms().await;

    let patterns: Vec<_> = (0..300).map(|number| ("GET", format!("{number}:*"))).collect();
    for (command, must_fail) in [
        (cmd("SORT_RO").arg(&["list", "LIMIT", "0", "1"]).arg(&patterns).take(), false),
        (cmd("SORT_RO").arg("list").arg(&patterns).take(), true),
        (cmd("SRANDMEMBER").arg("set").arg(-1000).take(), true),
    ] {
        let start = Instant::now();
        let error = command.exec(&mut client).err();
        assert!(start.elapsed() < REPLY_TIME_MAX, "{error:?} after {:?}", start.elapsed());
        assert_eq!(
            error.as_ref().and_then(|it| it.code()),
            must_fail.then_some("ERR"),
            "{error:?}"
        );
    }
    assert_eq!(client.rpush("list", 0), Ok(20_001));
    assert_eq!(terms().await, before);
    for node in groups.iter().flat_map(|group| &group.nodes).chain([&coordinator]) {
        let memory = memory_kb(node);
        assert!(memory < MEMORY_KB_MAX, "{}: {memory} kB", node.launch.name);
    }
}

async fn full_memory_refuses_only_what_redis_refuses(groups: usize) {
    const WRITE: &str = "return redis.call('RPUSH', KEYS[2], 'x')";
    let mut world = World::new();
    let mut dev = dev(&mut world, groups).await;
    let [first, second] = &pair(&world, &dev.url, "key").await;
    assert_eq!(connect(&dev.url).call(&format!("RPUSH {first} a b c")), ":3");
    dev.kill();
    // Less than any server uses.
    dev.launch.env.push(("SAGE_MAX_MEMORY".into(), "1MiB".into()));
    world.start(&mut dev).await;

    let mut client = connect(&dev.url);
    let keys = [&**first, second];
    assert_eq!(client.call("SET new 1"), "OOM");
    assert_eq!(client.eval(WRITE, &keys), "OOM");
    assert_eq!(client.eval(&format!("redis.call('LPOP', KEYS[1]) {WRITE}"), &keys), ":1");
    assert_eq!(client.eval(&format!("#!lua flags=allow-oom\n{WRITE}"), &keys), ":2");
    assert_eq!(client.call(&format!("RENAME {first} {second}")), "OK");
    assert_eq!(client.call(&format!("LRANGE {second} 0 -1")), "[b c]");
}

async fn scripts_keep_all_their_writes_at_full_memory(groups: usize) {
    const TAKE: &str = "local job = redis.call('LPOP', KEYS[1])
        redis.call('SET', 'taken:' .. job, 1)
        return job";
    const JOBS: usize = 200;
    const WORKERS: usize = 8;
    let mut world = World::new();
    let mut dev = dev(&mut world, groups).await;
    assert_eq!(redis(&dev.url).rpush("jobs", (0..JOBS).collect::<Vec<_>>()), Ok(JOBS));
    dev.kill();
    dev.launch.env.push(("SAGE_MAX_MEMORY".into(), "1MiB".into()));
    world.start(&mut dev).await;

    thread::scope(|scope| {
        for worker in 0..WORKERS {
            let mut client = connect(&dev.url);
            scope.spawn(move || {
                for _ in 0..JOBS / WORKERS {
                    let job = client.eval(TAKE, &["jobs", &format!("worker:{worker}")]);
                    assert_eq!(client.call(&format!("EXISTS taken:{job}")), ":1", "job {job}");
                }
            });
        }
    });
}

async fn transactions_and_scripts_can_have_many_commands_and_keys(groups: usize) {
    const COMMANDS: usize = 16_000;
    const KEYS: usize = 51_000;
    const SCRIPT: &str = "
        local found = 0
        for first = 1, #KEYS, 3000 do
            found = found + redis.call('EXISTS', unpack(KEYS, first, first + 2999))
        end
        return redis.call('INCRBY', KEYS[1], found)";
    let mut world = World::new();
    let dev = dev(&mut world, groups).await;
    let mut client = redis(&dev.url);
    let keys: Vec<String> = (0..KEYS).map(|number| number.to_string()).collect();
    let mut transaction = pipe();
    for key in keys[..20].iter().cycle().take(COMMANDS) {
        transaction.incr(key, 1);
    }
    let replies: Vec<usize> = transaction.atomic().query(&mut client).expect("replies");
    assert!(replies.into_iter().eq((0..COMMANDS).map(|number| number / 20 + 1)));
    // A busy machine can't lock all keys in several groups within the time limit of a request.
    let keys = if groups == 1 { &keys[..] } else { &keys[..3000] };
    let sum = cmd("EVAL").arg(SCRIPT).arg(keys.len()).arg(keys).query(&mut client);
    assert_eq!(sum, Ok(COMMANDS / 20 + 20));
}

async fn large_collections_can_be_written_and_renamed(groups: usize) {
    let mut world = World::new();
    let dev = dev(&mut world, groups).await;
    let [old, new] = pair(&world, &dev.url, "list").await;
    let mut client = redis(&dev.url);
    let elements: Vec<Vec<u8>> = (0..17).map(|byte| vec![byte; MIB]).collect();
    assert_eq!(client.rpush(&old, &elements), Ok(17));
    assert_eq!(client.rename(&old, &new), Ok(Value::Okay));
    assert_eq!(client.exists(&old), Ok(false));
    assert!(client.lrange::<_, Vec<Vec<u8>>>(&new, 0, -1).expect("a list") == elements);
}

async fn the_garbage_of_a_script_does_not_count_as_its_memory(groups: usize) {
    let mut world = World::new();
    let dev = dev(&mut world, groups).await;
    let [one, other] = pair(&world, &dev.url, "key").await;
    let mut client = connect(&dev.url);

    for (code, expected) in [
        ("local part = ('x'):rep(4e4) for _ = 1, 100 do s = s .. part end", ":4000000"),
        ("s = ('x'):rep(2e7) for _ = 1, 5 do s = s .. 'x' end", ":20000005"),
        ("s = ('x'):rep(7e7)", "ERR"),
    ] {
        let script = format!("local s = '' {code} return #s");
        assert_eq!(client.eval(&script, &[&one, &other]), expected, "{code}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: /proc")]
async fn concurrent_cross_shard_scripts_wait_for_their_memory() {
    const SCRIPT: &str = "
        local held = string.rep('x', 4e7)
        for _ = 1, 20 do redis.call('GET', KEYS[1]) end
        return #held";
    let mut world = World::new();
    let mut dev = world.dev(&["--nodes", "1", "--shards", "2", "--max-memory", "256MiB"]);
    world.start(&mut dev).await;
    let mut clients = Vec::new();
    for number in 0..16 {
        clients.push((connect(&dev.url), pair(&world, &dev.url, &format!("key{number}-")).await));
    }

    thread::scope(|scope| {
        for (mut client, [one, other]) in clients {
            scope.spawn(move || assert_eq!(client.eval(SCRIPT, &[&one, &other]), ":40000000"));
        }
    });
    assert!(memory_kb(&dev) < (256 + 128) * 1024, "{} kB", memory_kb(&dev));
}
