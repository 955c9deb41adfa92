//! Replicas that apply the batches of random Redis commands get the leader's state.

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use sagedb_protocol::cross_shard::{Decision, TxnStep};
use sagedb_types::codec;

use super::*;

const KEYS: [&str; 3] = ["a", "b", "c"];

/// `K` stands for a key, `M` for a member, `N` for a small integer, and `P` for a positive one.
const COMMANDS: &str = "SET K M, SET K N PX P, SET K M KEEPTTL, APPEND K M, SETRANGE K P M, \
    INCRBY K N, INCRBYFLOAT K N, GETDEL K, GETEX K PERSIST, MSET K M K M, SETBIT K P 1, \
    BITOP XOR K K K, DEL K K, PEXPIRE K N, PEXPIRE K P, PERSIST K, RENAME K K, COPY K K REPLACE, \
    SORT K ALPHA STORE K, FLUSHDB, RPUSH K M M M, LPUSH K M, LPOP K P, LTRIM K N N, LSET K N M, \
    LINSERT K BEFORE M M, LREM K N M, LMOVE K K LEFT RIGHT, SADD K M M, SREM K M, SPOP K P, \
    SMOVE K K M, SUNIONSTORE K K K, HSET K M M M N, HDEL K M, HINCRBY K M N, ZADD K N M N M, \
    ZINCRBY K N M, ZREM K M, ZPOPMIN K P, ZPOPMAX K, ZREMRANGEBYRANK K N N, \
    ZREMRANGEBYSCORE K N N, ZUNIONSTORE K 2 K K, ZRANGESTORE K K N N, XADD K * M M, \
    XADD K MAXLEN P * M M, XTRIM K MAXLEN P, XGROUP CREATE K M 0 MKSTREAM, XGROUP DESTROY K M, \
    XREADGROUP GROUP M M COUNT P STREAMS K >, XAUTOCLAIM K M M 0 0, XGROUP DELCONSUMER K M M";

/// Together, these show all of a key.
const READS: &str = "TYPE K, PEXPIRETIME K, GET K, LRANGE K 0 -1, SMEMBERS K, HGETALL K, \
    ZRANGE K 0 -1 WITHSCORES, XRANGE K - +, XINFO GROUPS K";

fn command() -> impl Strategy<Value = String> {
    let templates: Vec<&str> = COMMANDS.split(", ").collect();
    (select(templates), any::<[u8; 9]>()).prop_map(|(template, random)| {
        let args = template.split(' ').zip(random).map(|(arg, random)| match arg {
            "K" => KEYS[usize::from(random) % KEYS.len()].into(),
            "M" => ["x", "y", "7"][usize::from(random % 3)].into(),
            "N" => (i32::from(random % 7) - 3).to_string(),
            "P" => (1 + random % 9).to_string(),
            _ => arg.to_owned(),
        });
        args.collect::<Vec<_>>().join(" ")
    })
}

fn reads() -> Vec<Invocation> {
    let of_key = |key| READS.split(", ").map(move |read| read.replace(" K", &format!(" {key}")));
    KEYS.into_iter().flat_map(of_key).map(|read| call(&read)).collect()
}

/// Executes a unit as a participant of a cross-shard transaction that commits.
fn participate(leader: &mut Leader, unit: Unit) -> Option<Reply> {
    let txn = TxnId { decides: GroupId(1), write: write_id(0) };
    let work =
        Work::Redis { client: client(), allows_oom: false, work: RedisWork::Units(vec![unit]) };
    let lock = KEYS.map(key).into();
    let step = TxnOperation {
        txn,
        subtxn: None,
        lock,
        waits: true,
        work,
        instant: 0,
        ts: None,
        key: None,
        timeout_ms: 0,
    };
    let executed = leader.execute(&Job::Step(Arc::new(step)));
    // A participant can't list keys, so `FLUSHDB` aborts.
    let reply = if let Executed::Provisional(StepReply::Executed(done)) = executed {
        let prepared = leader.execute(&end_subtxn(txn, done.subtxn, Phase::Prepare));
        assert_eq!(result(prepared), Ok(Output::Done));
        let WorkResult::Replies(mut replies) = done.result else { panic!("{done:?}") };
        replies.pop()
    } else {
        None
    };
    let finish = TxnStep::Finish { txn, decision: Decision::Commit };
    leader.execute(&Job::Action(Action::EndTxn(finish)));
    reply
}

proptest! {
    #[test]
    fn a_replica_gets_the_state_of_the_tip_and_what_the_transaction_has_seen(
        transactions in vec((vec(command(), 1..6), 0..4_u64, 0..8_u8), 1..30),
    ) {
        let mut leader = Leader::new();
        let mut in_flight = Vec::new();
        for (commands, pause_ms, choice) in transactions {
            leader.inputs.group_ms += pause_ms;
            let unit = exec(commands.iter().map(|command| call(command)).chain(reads()).collect());
            let replied = if choice < 2 {
                participate(&mut leader, unit)
            } else {
                Some(reply(leader.execute(&Job::Write(pipeline_of(vec![unit]), None))))
            };
            if choice == 2 {
                leader.execute(&Job::Action(Action::Expire));
            }
            if choice != 3 {
                in_flight.append(&mut leader.executor.take_batches());
            }
            if choice % 2 == 1 {
                // Only the older batches are applied.
                leader.executor.suspend();
                apply_all(&mut leader.state, in_flight.drain(..in_flight.len() / 2).collect());
                leader.executor.resume(&leader.state);
                continue;
            }
            let encoded = codec::encode(&std::mem::take(&mut in_flight));
            apply_all(&mut leader.state, codec::decode(&encoded, encoded.len()).unwrap());
            leader.executor.batches.tip.merge();
            let tip = leader.executor.state();
            prop_assert_eq!(leader.state.hash(), tip.hash());
            prop_assert_eq!(&leader.state.map, &tip.map);
            prop_assert_eq!(&tip.map, &tip.map.items().collect());
            if let Some(Reply::Array(replies)) = replied {
                let seen = Reply::Array(replies[commands.len()..].to_vec());
                prop_assert_eq!(leader.read_unit(exec(reads())), Ok(seen));
            }
            leader.commit();
        }
    }
}
