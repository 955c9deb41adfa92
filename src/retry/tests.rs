//! Routing as scripts. Each line has the result of the last attempt and the next step.
#![expect(clippy::unnecessary_wraps, reason = "all of them are results of an attempt")]

use sagedb_base::limits::REQUEST_TIMEOUT_DEFAULT;
use sagedb_types::error::{Decline, Space};
use sagedb_types::kv::consistency::GroupIndex;
use sagedb_types::ring::topology::WrongShard;

use super::*;

/// A request to a group of `a`, `b` and `c`. Time passes only in pauses.
struct Script {
    kind: RequestKind,
    route: RetryState,
    candidates: Candidates,
    left: Duration,
}

fn contact(url: &str) -> Contact {
    Contact { url: url.into(), node: None }
}

fn member(url: &str) -> Member {
    Member { node: NodeId(7), url: url.into() }
}

fn no_leader() -> AttemptResult<&'static str> {
    Ok(Err(Error::NotLeader { leader: None }))
}

fn leader_is(url: &str) -> AttemptResult<&'static str> {
    Ok(Err(Error::NotLeader { leader: Some(member(url)) }))
}

fn unavailable() -> AttemptResult<&'static str> {
    Ok(Err(Error::unavailable("no quorum")))
}

fn unknown() -> AttemptResult<&'static str> {
    Ok(Err(Error::outcome_unknown("replica: lost")))
}

fn not_sent() -> AttemptResult<&'static str> {
    Err(CallError::NotSent("refused".into()))
}

fn lost() -> AttemptResult<&'static str> {
    Err(CallError::Lost("broken".into()))
}

fn overloaded() -> AttemptResult<&'static str> {
    Err(CallError::Overloaded("http://a".into()))
}

impl Script {
    fn new(kind: RequestKind, leader: Option<&str>) -> Self {
        let candidates = Candidates {
            id: GroupId(1),
            group: "g".into(),
            leader: leader.map(contact),
            members: ["a", "b", "c"].map(contact).to_vec(),
            outage: None,
        };
        Self { kind, route: RetryState::new(kind), candidates, left: REQUEST_TIMEOUT_DEFAULT }
    }

    fn after(&mut self, result: Option<AttemptResult<&'static str>>) -> String {
        match self.route.next_step(result, || self.candidates.clone(), self.left) {
            RetryStep::Ask(contact, _) => format!("ask {}", contact.url),
            RetryStep::Wait(pause) => {
                self.left -= pause;
                format!("wait {}", pause.as_millis())
            }
            RetryStep::Done(Ok(reply)) => format!("ok {reply}"),
            RetryStep::Done(Err(error)) => format!("{}: {error}", error.code()),
        }
    }

    fn run(mut self, script: Vec<(Option<AttemptResult<&'static str>>, &str)>) -> Self {
        for (at, (result, expected)) in script.into_iter().enumerate() {
            let shown = format!("{result:?}");
            assert_eq!(self.after(result), expected, "line {at}, after {shown}, {:?}", self.kind);
        }
        self
    }
}

#[test]
fn the_leader_is_asked_and_its_answer_is_final() {
    let reply = || Some(Ok(Ok("done")));
    for kind in [RequestKind::Write, RequestKind::LeaderRead] {
        Script::new(kind, Some("b")).run(vec![(None, "ask b"), (reply(), "ok done")]);
    }
    Script::new(RequestKind::AnyRead, Some("b")).run(vec![(None, "ask a"), (reply(), "ok done")]);
}

#[test]
fn a_hinted_leader_is_tried_at_once_and_no_member_twice_between_pauses() {
    Script::new(RequestKind::Write, Some("b")).run(vec![
        (None, "ask b"),
        (Some(leader_is("c")), "ask c"),
        (Some(leader_is("b")), "ask a"),
        (Some(no_leader()), "wait 10"),
        (None, "ask b"),
        (Some(leader_is("d")), "ask d"),
        (Some(Ok(Ok("by a new member"))), "ok by a new member"),
    ]);
}

#[test]
fn what_was_certainly_not_applied_is_tried_elsewhere_with_growing_pauses() {
    for kind in [RequestKind::Write, RequestKind::LeaderRead] {
        Script::new(kind, Some("a")).run(vec![
            (None, "ask a"),
            (Some(not_sent()), "ask b"),
            (Some(unavailable()), "ask c"),
            (Some(unavailable()), "wait 10"),
            (None, "ask a"),
            (Some(not_sent()), "ask b"),
            (Some(leader_is("a")), "ask c"),
            (Some(no_leader()), "wait 20"),
            (None, "ask a"),
        ]);
    }
}

#[test]
fn a_write_of_unknown_fate_without_a_name_is_never_sent_again() {
    for fate in [lost(), unknown(), matching(Ok(None))] {
        let mut script = Script::new(RequestKind::Write, Some("a"));
        script.after(None);
        let end = script.after(Some(fate));
        assert!(end.starts_with("outcome_unknown: the outcome of the write is unknown"), "{end}");
    }
}

#[test]
fn a_named_write_of_unknown_fate_is_sent_again_until_the_group_has_answered() {
    let at = GroupIndex { group: "g".into(), index: 7 };
    let mismatch = Error::Declined { why: Decline::VersionMismatch { version: Some(3) }, at };
    let answers =
        [(Ok(Ok("done")), "ok done"), (Ok(Err(mismatch)), "version_mismatch: version mismatch")];
    for (answer, expected) in answers {
        Script::new(RequestKind::IdempotentWrite, Some("a")).run(vec![
            (None, "ask a"),
            (Some(lost()), "ask b"),
            (Some(leader_is("c")), "ask c"),
            (Some(matching(Ok(None))), "wait 10"),
            (None, "ask a"),
            (Some(unknown()), "ask b"),
            (Some(answer), expected),
        ]);
    }
}

#[test]
fn after_a_lost_answer_no_refusal_says_that_a_write_was_not_applied() {
    let refusals = [
        Error::Overloaded { queue: "q".into() },
        Error::NoCapacity(Space::Disk),
        Error::unavailable("no quorum"),
        Error::NotLeader { leader: None },
        Error::NoSession,
    ];
    for refusal in refusals {
        let mut script = Script::new(RequestKind::IdempotentWrite, Some("a"));
        script.after(None);
        script.after(Some(lost()));
        let (end, _) = exhaust(script, &Ok(Err(refusal.clone())));
        assert_eq!(
            end, "outcome_unknown: the outcome of the write is unknown: broken",
            "{refusal}"
        );
    }
    let mut script = Script::new(RequestKind::IdempotentWrite, Some("a"));
    script.after(None);
    script.after(Some(lost()));
    let (end, _) = exhaust(script, &overloaded());
    assert!(end.starts_with("outcome_unknown: "), "{end}");
}

#[test]
fn a_named_write_that_was_refused_before_anything_was_lost_is_not_applied() {
    let mut script = Script::new(RequestKind::IdempotentWrite, Some("a"));
    script.after(None);
    assert_eq!(
        script.after(Some(Ok(Err(Error::NoSession)))),
        "unavailable: the session is not open"
    );
    let ends = |result| exhaust(Script::new(RequestKind::IdempotentWrite, None), &result).0;
    assert_eq!(ends(no_leader()), "unavailable: shard g has no leader");
    assert!(ends(overloaded()).starts_with("overloaded: "));
}

#[test]
fn a_read_of_unknown_fate_is_asked_again() {
    for kind in [RequestKind::LeaderRead, RequestKind::AnyRead] {
        Script::new(kind, Some("a")).run(vec![
            (None, "ask a"),
            (Some(lost()), "ask b"),
            (Some(unknown()), "ask c"),
            (Some(matching(Ok(None))), "wait 10"),
            (None, "ask a"),
        ]);
    }
}

#[test]
fn a_wrong_shard_settles_the_fate_of_a_lost_write() {
    let wrong = WrongShard { epoch: 5, successor: None };
    Script::new(RequestKind::IdempotentWrite, Some("a")).run(vec![
        (None, "ask a"),
        (Some(lost()), "ask b"),
        (Some(Ok(Err(wrong.into()))), "wrong_shard: wrong shard"),
    ]);
}

#[test]
fn what_no_other_member_can_change_ends_a_request_at_once() {
    let errors = [
        Error::MissingKey,
        Error::BadRequest("x".into()),
        Error::ValueTooLarge { max: 1 },
        Error::Overloaded { queue: "q".into() },
        Error::NoCapacity(Space::Memory { max: 1 << 20 }),
        Error::NoCapacity(Space::Disk),
    ];
    for error in errors {
        let expected = format!("{}: {error}", error.code());
        let reply = Some(Ok(Err(error)));
        Script::new(RequestKind::Write, Some("a")).run(vec![(None, "ask a"), (reply, &expected)]);
    }
    let mut read = Script::new(RequestKind::LeaderRead, Some("a"));
    read.after(None);
    assert!(read.after(Some(overloaded())).starts_with("overloaded: "));
}

/// Runs a request whose attempts all have this result. Returns its final result and the number of
/// attempts.
fn exhaust(mut script: Script, result: &AttemptResult<&'static str>) -> (String, u32) {
    let mut asked = 0;
    let mut last = None;
    for _ in 0..10_000 {
        let step = script.after(last.take());
        if step.starts_with("ask") {
            asked += 1;
            last = Some(result.clone());
        } else if !step.starts_with("wait") {
            return (step, asked);
        }
    }
    panic!("it never ends");
}

#[test]
fn without_a_leader_it_ends_with_the_last_reason_as_not_applied() {
    let ends = |result: &AttemptResult<&'static str>| {
        exhaust(Script::new(RequestKind::Write, None), result).0
    };
    assert_eq!(ends(&no_leader()), "unavailable: shard g has no leader");
    assert_eq!(ends(&unavailable()), "unavailable: shard g: no quorum");
    assert_eq!(ends(&not_sent()), "unavailable: shard g: refused");
    assert!(ends(&overloaded()).starts_with("overloaded: "));
}

#[test]
fn retries_are_bounded_by_the_pauses() {
    let (_, asked) = exhaust(Script::new(RequestKind::Write, None), &no_leader());
    // 5 s with pauses that grow to 200 ms: about 28 rounds of three.
    assert!((60..120).contains(&asked), "{asked}");
}

#[test]
fn no_attempt_starts_after_the_deadline() {
    let mut route = RetryState::new(RequestKind::Write);
    let candidates = Script::new(RequestKind::Write, Some("a")).candidates;
    let step: RetryStep<()> = route.next_step(None, || candidates, Duration::ZERO);
    assert!(matches!(step, RetryStep::Done(Err(Error::Unavailable { .. }))), "{step:?}");
}

#[test]
fn what_any_member_can_answer_leaves_time_for_another_and_the_rest_takes_it_all() {
    let candidates = Script::new(RequestKind::Write, Some("a")).candidates;
    let time = |kind, left_ms| {
        let left = Duration::from_millis(left_ms);
        match RetryState::new(kind).next_step::<()>(None, || candidates.clone(), left) {
            RetryStep::Ask(_, within) => u64::try_from(within.as_millis()).expect("small"),
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(time(RequestKind::Write, 3000), 3000);
    assert_eq!(time(RequestKind::IdempotentWrite, 5000), 5000);
    assert_eq!(time(RequestKind::LeaderRead, 3000), 3000);
    assert_eq!(time(RequestKind::AnyRead, 3000), 1000);
    assert_eq!(time(RequestKind::AnyRead, 150), 100);
    assert_eq!(time(RequestKind::AnyRead, 60), 60);
}

#[test]
fn a_soft_deadline_ends_a_write_in_doubt_only_after_a_long_outage() {
    let short = Some(IN_DOUBT_OUTAGE_MAX / 2);
    let long = Some(IN_DOUBT_OUTAGE_MAX);
    for (result, outage, left, expected) in [
        (no_leader(), short, REQUEST_TIMEOUT_MAX, "retried"),
        (no_leader(), short, SOFT_EXTENSION, "refused"),
        (no_leader(), None, SOFT_EXTENSION, "retried"),
        (no_leader(), None, Duration::ZERO, "refused"),
        (lost(), None, Duration::ZERO, "retried"),
        (lost(), short, Duration::ZERO, "retried"),
        (lost(), long, SOFT_EXTENSION, "unknown"),
    ] {
        let Script { mut route, candidates, .. } = Script::new(RequestKind::IdempotentWrite, None);
        route.has_soft_deadline = true;
        let step = match route.next_step(Some(result), || Candidates { outage, ..candidates }, left)
        {
            RetryStep::Ask(_, timeout) if !timeout.is_zero() => "retried",
            RetryStep::Done(Err(Error::Unavailable { .. })) => "refused",
            RetryStep::Done(Err(Error::OutcomeUnknown { .. })) => "unknown",
            other => panic!("{other:?}"),
        };
        assert_eq!(step, expected, "{outage:?}, {left:?}");
    }
}
