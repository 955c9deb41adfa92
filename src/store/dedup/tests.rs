//! The number of results that a group remembers is bounded.

use sagedb_base::limits::{
    IDEMPOTENCY_KEPT, IDEMPOTENCY_KEYS_ASSURED, IDEMPOTENCY_KEYS_SPARED, MOVED_ITEMS_MAX,
    SESSION_IDLE_MAX, SESSION_SLOTS_MAX, SESSIONS_MAX,
};
use sagedb_protocol::output::Output;
use sagedb_types::error::Decline;
use sagedb_types::key::Key;
use sagedb_types::kv::write::{Condition, KeyWrite, KeyWritten, Lifetime, Write};
use sagedb_types::ring::hash::Token;
use sagedb_types::value::Value;

use super::*;

fn applied(index: u64) -> Applied {
    let written =
        KeyWritten { version: index, existed: false, expires: None, value: None, score: None };
    Applied { index, ts: 1, result: Ok(Output::Written(written)) }
}

fn outcome(index: u64) -> Outcome {
    Outcome::Applied(applied(index))
}

fn write(session: u64, slot: u32, seq: u64) -> SessionWriteId {
    SessionWriteId { session: SessionId(session), slot, seq }
}

fn key(number: usize) -> IdempotencyKey {
    IdempotencyKey::new(&format!("k{number}")).expect("a key")
}

/// Write 7 or another one with this idempotency key, of one key with this hash.
fn name(number: usize, write: u64, batch: Option<u64>, token: u64) -> KeyedWriteId {
    let tokens = [Token(token)].into();
    KeyedWriteId { key: key(number), write: Some(write), tokens, batch }
}

fn named(number: usize, index: u64, since: TimestampMs) -> KeyedWrite {
    KeyedWrite { named: name(number, 7, None, 0), since, applied: applied(index) }
}

fn restored(dedup: &Dedup) -> Dedup {
    let mut restored = Dedup::default();
    for record in dedup.remembered() {
        restored.restore(record).expect("a record of a shard");
    }
    restored
}

#[test]
fn the_least_recently_used_session_is_evicted() {
    let mut dedup = Dedup::default();
    let max = SESSIONS_MAX as u64;
    for session in 0..max {
        dedup.sessions.open(SessionId(session), 0);
        dedup.sessions.keep(write(session, 0, 1), applied(session), 0);
    }
    for session in (0..max).filter(|session| *session != 3) {
        dedup.sessions.keep(write(session, 0, 2), applied(session), 120_000);
    }
    dedup.sessions.open(SessionId(max), 120_000);
    assert_eq!(dedup.sessions.look_up(write(3, 0, 1)), Some(Outcome::NoSession));
    assert_eq!(dedup.sessions.look_up(write(4, 0, 2)), Some(outcome(4)));
    assert_eq!(dedup.count(), 2 * max - 1);
    assert_eq!(restored(&dedup), dedup);
}

#[test]
fn an_idle_session_ends_when_another_one_opens() {
    let idle_ms = u64::try_from(SESSION_IDLE_MAX.as_millis()).expect("a short time");
    let mut dedup = Dedup::default();
    dedup.sessions.open(SessionId(1), 0);
    dedup.sessions.open(SessionId(2), idle_ms);
    assert_eq!(dedup.sessions.look_up(write(1, 0, 1)), None);
    dedup.sessions.open(SessionId(3), idle_ms + 60_000);
    assert_eq!(dedup.sessions.look_up(write(1, 0, 1)), Some(Outcome::NoSession));
    assert_eq!(dedup.sessions.look_up(write(2, 0, 1)), None);
    assert_eq!(
        dedup.sessions.look_up(write(2, SESSION_SLOTS_MAX, 1)),
        Some(Outcome::NoSession),
        "there is no such slot"
    );
}

#[test]
#[ignore = "slow"]
fn below_level_7_a_full_table_evicts_keys_after_a_minute() {
    let mut dedup = Dedup::default();
    for number in 0..IDEMPOTENCY_KEYS_ASSURED {
        dedup.keys.keep(&named(number, 1, number as u64));
    }
    let new = name(IDEMPOTENCY_KEYS_ASSURED, 7, None, 0);
    let kept_ms = u64::try_from(keys::KEPT_WHEN_FULL.as_millis()).expect("a short time");
    assert!(!dedup.can_add_key(6, kept_ms, u64::MAX));
    assert_eq!(dedup.look_up_key(&name(0, 7, None, 0)), Some(outcome(1)));
    assert_eq!(
        dedup.look_up_key(&name(0, 8, None, 0)),
        Some(Outcome::Declined(Decline::IdempotencyKeyReused))
    );
    assert_eq!(restored(&dedup), dedup);

    assert!(dedup.can_add_key(6, kept_ms + 1, 0), "the oldest key can go");
    dedup.remember_key(new, applied(2), kept_ms + 1, 6);
    assert_eq!(dedup.look_up_key(&name(0, 7, None, 0)), None);
    assert_eq!(
        dedup.look_up_key(&name(1, 8, None, 0)),
        Some(Outcome::Declined(Decline::IdempotencyKeyReused))
    );
    assert_eq!(restored(&dedup), dedup);
}

#[test]
#[ignore = "slow"]
fn every_key_stays_for_ten_minutes_and_only_memory_limits_new_ones() {
    let mut dedup = Dedup::default();
    let kept_ms = IDEMPOTENCY_KEPT.as_secs() * 1000;
    for number in 0..IDEMPOTENCY_KEYS_ASSURED {
        assert!(dedup.can_add_key(7, 0, 0), "key {number} needs no memory");
        dedup.remember_key(name(number, 7, None, 0), applied(1), 0, 7);
    }
    assert!(!dedup.can_add_key(7, kept_ms, dedup.memory()));
    assert!(dedup.can_add_key(7, kept_ms, dedup.memory() + 1));

    dedup.remember_key(name(usize::MAX, 7, None, 0), applied(2), kept_ms, 7);
    dedup.keys.expire(7, kept_ms);
    assert_eq!(dedup.look_up_key(&name(0, 7, None, 0)), Some(outcome(1)));
    assert_eq!(restored(&dedup), dedup);

    // The memory comes back without further writes.
    assert!(dedup.can_add_key(7, kept_ms + 1, 0));
    while let Some(due) = dedup.next_purge(7) {
        dedup.keys.expire(7, due);
    }
    assert_eq!(dedup.count(), IDEMPOTENCY_KEYS_SPARED as u64);
}

/// A clock that is years ahead makes all keys look old.
#[test]
fn long_results_need_free_memory_and_expire_although_they_are_few() {
    let reply = keyspace::redis::reply::Reply::Bulk(vec![0; 60_000].into());
    let long = Applied { result: Ok(Output::Replies(vec![reply].into())), ..applied(1) };
    let late = IDEMPOTENCY_KEPT.as_secs() * 1000 + 1;

    let mut dedup = Dedup::default();
    let mut count = 0;
    while dedup.can_add_key(7, late, 0) {
        dedup.remember_key(name(count, 7, None, 0), long.clone(), 0, 7);
        count += 1;
        assert!(dedup.memory() < 2 * TXN_ANSWERS_BYTES_MAX);
    }
    assert!(dedup.can_add_key(7, late, u64::MAX));

    assert!(dedup.next_purge(7).is_some());
    dedup.keys.expire(7, late);
    assert!(dedup.can_add_key(7, late, 0));
}

#[test]
fn the_newest_keys_stay_however_old_they_look() {
    let mut dedup = Dedup::default();
    for number in 0..IDEMPOTENCY_KEYS_SPARED + 20 {
        dedup.keys.keep(&named(number, 1, number as u64));
    }
    for _ in 0..20 {
        dedup.keys.purge(7, u64::MAX, 8);
    }
    assert_eq!(dedup.look_up_key(&name(19, 7, None, 0)), None);
    assert_eq!(dedup.look_up_key(&name(20, 7, None, 0)), Some(outcome(1)));
    assert_eq!(dedup.count(), IDEMPOTENCY_KEYS_SPARED as u64);
}

/// Groups that leave a ring bring all the keys that they have kept.
#[test]
#[ignore = "slow"]
fn old_keys_of_other_groups_leave_capacity_for_new_ones() {
    let mut dedup = Dedup::default();
    let kept_ms = u64::try_from(IDEMPOTENCY_KEPT.as_millis()).expect("a short time");
    let part = |part: usize, since| -> Vec<_> {
        let numbers = part * MOVED_ITEMS_MAX..(part + 1) * MOVED_ITEMS_MAX;
        numbers.map(|number| named(number, 1, since)).collect()
    };
    let parts = 2 * IDEMPOTENCY_KEYS_ASSURED / MOVED_ITEMS_MAX;
    for number in 0..parts + 10 {
        assert!(dedup.copy(&part(number, 0), 2, kept_ms + 1, 0, 6), "part {number}");
    }
    assert!(dedup.can_add_key(6, kept_ms + 1, 0), "the table is not full");

    // Newer ones stay, and what the last part adds can be read again.
    dedup.keys.keep(&named(usize::MAX, 1, kept_ms));
    let taken =
        (parts..3 * parts).find(|number| !dedup.copy(&part(*number, kept_ms), 2, kept_ms, 0, 6));
    assert!(taken.is_some_and(|last| last > parts), "{taken:?}");
    assert!(dedup.count() > 2 * IDEMPOTENCY_KEYS_ASSURED as u64);
    assert_eq!(restored(&dedup), dedup);
}

/// Two groups have each executed a sub-batch. Their keys then move to a third group.
#[test]
fn a_sub_batch_is_executed_once_wherever_its_keys_meet() {
    let mut met = Dedup::default();
    for token in 1..=2 {
        let part = name(0, token, Some(5), token);
        assert_eq!(met.look_up_key(&part), None, "no shard has executed it");
        let write = KeyedWrite { named: part, since: 0, applied: applied(1) };
        // The copy contains a duplicate.
        assert!(met.copy(&[write.clone(), write], 5, 0, 0, 7));
    }
    for token in 1..=2 {
        let part = name(0, token, Some(5), token);
        assert_eq!(met.look_up_key(&part), Some(Outcome::Declined(Decline::Regrouped)));
    }
    assert_eq!(met.look_up_key(&name(0, 3, Some(5), 3)), None, "a third part");
    for (other, what) in [(None, "not a batch"), (Some(6), "another batch")] {
        let other = name(0, 3, other, 3);
        assert_eq!(
            met.look_up_key(&other),
            Some(Outcome::Declined(Decline::IdempotencyKeyReused)),
            "{what}"
        );
    }
    let mut same_part = Dedup::default();
    same_part.keys.keep(&KeyedWrite {
        named: name(0, 1, Some(5), 1),
        since: 0,
        applied: applied(1),
    });
    let other = name(0, 1, Some(6), 1);
    assert_eq!(
        same_part.look_up_key(&other),
        Some(Outcome::Declined(Decline::IdempotencyKeyReused)),
        "another batch"
    );
    assert_eq!(restored(&met), met);
    let has_both = |named: &KeyedWrite| named.named.tokens.len() == 2;
    assert!(
        met.named().iter().all(|record| has_both(&record.decode())),
        "so that it moves on with either key"
    );
}

/// If this fails, a group mistakes retries of earlier writes for different writes.
#[test]
fn the_hash_of_a_write_never_changes() {
    let write = ClientWrite::Key(KeyWrite {
        key: Key::new("order:7").expect("a key"),
        condition: Some(Condition::Version(vec![1, 300])),
        write: Write::Put { value: Value::text("paid"), lifetime: Lifetime::Forever },
    });
    assert_eq!(hash_of_write(&write), 16_807_200_195_576_006_221);
}

#[test]
fn records_that_no_group_wrote_are_refused() {
    let session = Remembered::Session { session: SessionId(1), used_min: 0 };
    let slot =
        |session, slot| Remembered::Slot { write: write(session, slot, 1), applied: applied(1) };
    let kept = Remembered::Key(named(1, 1, 0));
    let mut dedup = Dedup::default();
    for good in [session.clone(), slot(1, 0), kept.clone()] {
        dedup.restore(good).expect("a record of a shard");
    }
    for bad in [session, slot(1, 0), slot(2, 0), slot(1, SESSION_SLOTS_MAX), kept] {
        assert!(dedup.restore(bad.clone()).is_err(), "{bad:?}");
    }
}
