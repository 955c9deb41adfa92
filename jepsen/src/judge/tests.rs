//! A run is valid only if enough happened, and every anomaly counts, whatever happened.

use checker::Workload;
use checker::anomaly::{Anomaly, Kind};
use checker::event::NS_PER_MS;
use checker::notation::{event, history};
use checker::value::Change;

use super::*;
use crate::model::recording::Disruptions;
use crate::model::setup::setup;

fn fault(effect: Effect, (begin, end): (u64, u64)) -> Fault {
    Fault {
        nemesis: Nemesis::Kill,
        what: "kill g1-r1 (leader)".into(),
        begin: begin * NS_PER_MS,
        end: end * NS_PER_MS,
        group: Some("g1".into()),
        down: None,
        effect,
        leader: true,
        failover_ms: Some(7),
    }
}

/// Writes to a key of g1 that complete at these milliseconds, one after the other.
fn writes(ends: &[(u64, Stage)]) -> Vec<Event> {
    let write = |time, stage| {
        let group = Some("g1".into());
        Event { group, ..event(time * NS_PER_MS, 0, stage, Action::Write, Value::Number(1)) }
    };
    ends.iter().flat_map(|(end, stage)| [write(*end, Stage::Invoke), write(*end, *stage)]).collect()
}

/// A run of 20 s that is valid if `events` are fine. Its key is read at the end.
fn run(events: Vec<Event>, faults: Vec<Fault>) -> Recording {
    let read = |stage| event(0, 9, stage, Action::FinalRead, Value::Number(1));
    let events = [vec![read(Stage::Invoke), read(Stage::Ok)], events].concat();
    let evidence = Some(Evidence { healed: 20_000 * NS_PER_MS, ..Evidence::default() });
    // The same number is written again and again, which only the checker of watches ignores.
    Recording { setup: setup(Workload::Watch), events, faults, evidence }
}

fn verdict(run: &Recording) -> (Verdict, Vec<String>) {
    let results = judge(run);
    (results.verdict, results.reasons)
}

#[test]
fn a_run_is_valid_only_if_enough_happened() {
    let good = || vec![fault(Effect::Observed, (200, 300))];
    let verdict = |stages: &[Stage], faults| {
        let ends: Vec<(u64, Stage)> = (1..).zip(stages.iter().copied()).collect();
        judge(&run(writes(&ends), faults)).verdict
    };
    assert_eq!(verdict(&[Stage::Ok, Stage::Fail, Stage::Fail], good()), Verdict::Valid);
    assert_eq!(verdict(&[Stage::Ok, Stage::Fail, Stage::Fail, Stage::Info], good()), Verdict::Void);
    assert_eq!(verdict(&[], good()), Verdict::Void);
    assert_eq!(verdict(&[Stage::Ok], vec![]), Verdict::Void);
    for effect in [Effect::Skipped, Effect::Unobserved] {
        assert_eq!(verdict(&[Stage::Ok], vec![fault(effect, (200, 300))]), Verdict::Void);
    }
}

#[test]
fn a_run_without_proof_says_why() {
    let good = run(writes(&[(1, Stage::Ok)]), vec![fault(Effect::Observed, (200, 300))]);
    assert_eq!(verdict(&good), (Verdict::Valid, vec![]));
    let void = |bend: fn(&mut Recording)| {
        let mut run = good.clone();
        bend(&mut run);
        let (verdict, reasons) = verdict(&run);
        assert_eq!(verdict, Verdict::Void);
        reasons.join("; ")
    };
    assert_eq!(void(|run| drop(run.events.remove(1))), "1 keys could not be read at the end");
    assert_eq!(void(|run| run.faults[0].failover_ms = None), "no leader was replaced");
    let pause = void(|run| run.setup.nemesis.push(Nemesis::Pause));
    assert_eq!(pause, "no fault of pause had an effect");
    let upgrade = void(|run| {
        let step = |effect| Fault { nemesis: Nemesis::Upgrade, ..fault(effect, (1, 2)) };
        run.faults.push(step(Effect::Observed));
        run.faults.push(Fault { what: "finalize".into(), ..step(Effect::Unobserved) });
    });
    assert_eq!(upgrade, "the upgrade ended before the step: finalize");
    // Which nemeses of a mix are drawn is left to the seed.
    let mut mix = good.clone();
    mix.setup.nemesis = vec![Nemesis::Mix];
    assert_eq!(verdict(&mix).0, Verdict::Valid);
    // A leader that is cut off is not replaced while the rest of its group restarts.
    let cut = Fault { nemesis: Nemesis::Partition, ..fault(Effect::Unobserved, (250, 350)) };
    mix.faults.push(cut.clone());
    assert_eq!(verdict(&mix).0, Verdict::Valid);
    mix.faults[1] = Fault { begin: mix.faults[0].end, ..cut };
    assert_eq!(verdict(&mix).1, ["no fault of partition had an effect"]);
}

#[test]
fn every_action_must_succeed_now_and_then() {
    let verdict = |failed: usize, ok: usize, lag_ms: Option<u64>| {
        let ends = (1000..).zip([vec![Stage::Fail; failed], vec![Stage::Ok; ok]].concat());
        let mut reads = writes(&ends.collect::<Vec<_>>());
        for event in &mut reads {
            (event.action, event.lag_ms) = (Action::StaleRead, lag_ms);
        }
        let many: Vec<(u64, Stage)> = (1..).zip([Stage::Ok; 200]).collect();
        let faults = vec![fault(Effect::Observed, (200, 300))];
        judge(&run([writes(&many), reads].concat(), faults)).verdict
    };
    assert_eq!(verdict(100, 1, Some(1)), Verdict::Void);
    assert_eq!(verdict(40, 0, Some(1)), Verdict::Valid);
    assert_eq!(verdict(100, 3, Some(1)), Verdict::Valid);
    assert_eq!(verdict(0, 100, None), Verdict::Void);
}

#[test]
fn an_anomaly_counts_whatever_happened() {
    let died = Anomaly::new(Kind::ServerDied, "g1-r1", "it ended", []);
    let mut run = run(vec![], vec![]);
    run.evidence = Some(Evidence { anomalies: vec![died.clone()], ..Evidence::default() });
    let results = judge(&run);
    assert_eq!((results.verdict, results.anomalies), (Verdict::Anomaly, vec![died]));
    run.evidence = None;
    assert_eq!(verdict(&run), (Verdict::Unknown, vec!["the run was interrupted".into()]));
}

#[test]
fn a_gap_belongs_to_the_faults_that_it_overlaps_and_to_its_group() {
    let mut other = writes(&[(150, Stage::Ok), (400, Stage::Ok), (900, Stage::Ok)]);
    for event in &mut other {
        (event.key, event.group) = ("other".into(), Some("g2".into()));
    }
    let ends = [(100, Stage::Ok), (250, Stage::Fail), (290, Stage::Ok), (900, Stage::Ok)];
    let mut events = [writes(&ends), other].concat();
    events.sort_by_key(|event| event.time);
    let kill = |group: Option<&str>| {
        let group = group.map(Into::into);
        let mut run =
            run(events.clone(), vec![Fault { group, ..fault(Effect::Observed, (200, 300)) }]);
        run.evidence.as_mut().unwrap().healed = 1_000 * NS_PER_MS;
        judge(&run).faults.remove(&Nemesis::Kill).unwrap()
    };
    let of_group = kill(Some("g1"));
    assert_eq!((of_group.gaps_ms, of_group.leader_gaps_ms), (vec![610], vec![610]));
    assert_eq!(of_group.failovers_ms, [7]);
    assert_eq!(kill(Some("g2")).gaps_ms, [250]);
    assert_eq!(kill(None).gaps_ms, [610]);
}

#[test]
fn a_group_that_stalls_while_nothing_is_broken_has_failed() {
    let verdict = |tries: u64, broken: (u64, u64)| {
        let many = (1..=40).map(|time| (time, Stage::Ok));
        let refused = (0..tries).map(|at| (12_000 + at, Stage::Fail));
        let ends: Vec<_> = many.chain(refused).chain([(20_000, Stage::Ok)]).collect();
        judge(&run(writes(&ends), vec![fault(Effect::Observed, broken)])).verdict
    };
    assert_eq!(verdict(30, (100, 300)), Verdict::Anomaly);
    assert_eq!(verdict(10, (100, 300)), Verdict::Valid, "too few tries");
    assert_eq!(verdict(30, (9_000, 12_000)), Verdict::Valid);
    assert_eq!(verdict(30, (100, 10_000)), Verdict::Valid);
}

#[test]
fn a_group_must_serve_under_each_condition_of_the_network() {
    let of = |nemesis, span| Fault { nemesis, ..fault(Effect::Observed, span) };
    let stalls = |gap_ms: u64, faults: &[Fault]| {
        let refused = (1..gap_ms / 100).map(|at| (at * 100, Stage::Fail));
        let ends: Vec<_> = refused.chain([(gap_ms, Stage::Ok)]).collect();
        let gaps = Gaps::new(&writes(&ends), gap_ms * NS_PER_MS);
        !gaps.stalls(&deadlines::prolonged_by_dns(faults)).is_empty()
    };
    let always = (0, 60_000);
    let kill = of(Nemesis::Kill, (1_000, 2_000));
    assert!(stalls(15_000, &[of(Nemesis::Distance, always), kill.clone()]));
    assert!(stalls(15_000, &[of(Nemesis::Dns, always), of(Nemesis::Pause, (1_000, 2_000))]));
    assert!(!stalls(15_000, &[of(Nemesis::Dns, always), kill.clone()]), "it knows no address");
    assert!(stalls(15_000, &[of(Nemesis::Dns, (5_000, 60_000)), kill]), "it has the addresses");
    assert!(!stalls(29_000, &[of(Nemesis::LargePackets, always)]));
    assert!(stalls(31_000, &[of(Nemesis::LargePackets, always)]));
    assert!(stalls(15_000, &[of(Nemesis::LargePackets, (20_000, 60_000))]));
}

/// How a write through `coordinator-1` is judged that gets `error` after so many milliseconds, of
/// which the client gave it 10,000. It starts at 10,000 ms.
fn is_anomaly(error: &str, (after_ms, stage): (u64, Stage), faults: &[Fault]) -> bool {
    let mut events = writes(&[(1, Stage::Ok), (10_000, stage)]);
    events[3].time += after_ms * NS_PER_MS;
    events[3].error = Some(error.into());
    let mut run = run(events, faults.to_vec());
    run.setup.deadline = std::time::Duration::from_secs(10);
    let (excused, anomalies) = deadlines::check(&run);
    assert!(excused + anomalies.len() as u64 <= 1);
    !anomalies.is_empty()
}

#[test]
fn a_coordinator_does_not_fail_a_request_without_a_reason() {
    let all = [fault(Effect::Observed, (9_000, 19_000))];
    let late = (10_000, Stage::Info);
    assert!(is_anomaly("504 Gateway Timeout {}", late, &[]));
    assert!(is_anomaly("503 Service Unavailable {}", (5, Stage::Fail), &[]));
    assert!(!is_anomaly("connection reset", late, &[]));
    assert!(!is_anomaly(r#"503 Service Unavailable {"code":"overloaded"}"#, late, &[]));
    assert!(!is_anomaly("504 Gateway Timeout {}", late, &all));
    assert!(
        is_anomaly("504 Gateway Timeout {}", (4_000, Stage::Info), &all),
        "before the deadline"
    );
    assert!(!is_anomaly("503 Service Unavailable {}", (4_000, Stage::Fail), &all));
}

#[test]
fn a_coordinator_is_excused_while_its_group_can_not_serve() {
    let down = |names: &[&str], (begin, end): (u64, u64)| {
        let down = Some(names.iter().map(ToString::to_string).collect());
        Fault { down, group: None, ..fault(Effect::Observed, (begin, end)) }
    };
    let is_anomaly =
        |faults: &[Fault]| is_anomaly("504 Gateway Timeout {}", (10_000, Stage::Info), faults);
    let two = ["g1-r1", "g1-r2"];
    let excused = [
        vec![down(&two, (9_000, 19_000))],
        vec![down(&["g1-r1"], (9_000, 19_000)), down(&["g1-r3"], (9_000, 18_000))],
        vec![down(&["coordinator-1"], (9_000, 18_000))],
        // Elections take all the time.
        [9_000, 12_500, 16_000].map(|begin| down(&["g1-r1"], (begin, begin + 100))).to_vec(),
    ];
    for faults in excused {
        assert!(!is_anomaly(&faults), "{faults:?}");
    }
    let at_fault = [
        vec![down(&["g1-r1"], (9_000, 30_000))],
        vec![down(&two, (9_000, 12_000))],
        vec![down(&["g1-r1"], (9_000, 19_000)), down(&["g1-r3"], (9_000, 11_000))],
        vec![down(&["g1-r1"], (9_000, 19_000)), down(&["g1-r1"], (9_000, 18_000))],
        vec![down(&["g10-r1", "g10-r2"], (9_000, 19_000))],
        vec![down(&["coordinator-1"], (9_000, 14_000))],
        vec![down(&["coordinator-2"], (9_000, 18_000))],
        vec![Fault { effect: Effect::Skipped, ..down(&two, (9_000, 19_000)) }],
        vec![Fault { group: Some("g2".into()), ..fault(Effect::Observed, (9_000, 19_000)) }],
    ];
    for faults in at_fault {
        assert!(is_anomaly(&faults), "{faults:?}");
    }
}

#[test]
fn a_redis_command_is_not_blamed_for_the_time_before_it() {
    // The group can serve for the first 3 s. A command has 4 s.
    let faults = [fault(Effect::Observed, (13_000, 19_000))];
    assert!(is_anomaly("ERR the outcome", (4_000, Stage::Info), &faults));
    assert!(!is_anomaly("ERR the outcome", (7_000, Stage::Info), &faults));
}

#[test]
fn a_key_that_moves_is_excused_by_both_of_its_groups() {
    let struck = |group: &str| Fault {
        group: Some(group.into()),
        ..fault(Effect::Observed, (9_000, 19_000))
    };
    let is_anomaly_while = |answered: [Option<&str>; 4], fault: Fault| {
        let ends = [1, 2_000, 10_000, 30_000, 40_000]
            .map(|ms| (ms, if ms == 10_000 { Stage::Fail } else { Stage::Ok }));
        let mut events = writes(&ends);
        for event in &mut events {
            event.group = None;
        }
        for (event, group) in [1, 3, 7, 9].into_iter().zip(answered) {
            events[event].group = group.map(Into::into);
        }
        events[5].time += 1_000 * NS_PER_MS;
        events[5].error = Some("503 Service Unavailable {}".into());
        let (_, anomalies) = deadlines::check(&run(events, vec![fault]));
        !anomalies.is_empty()
    };
    let is_anomaly = |answered, group| is_anomaly_while(answered, struck(group));
    let [one, two] = [Some("g1"), Some("g2")];
    assert!(!is_anomaly([two, one, two, two], "g1"), "it was in g1 before");
    assert!(!is_anomaly([two, one, two, one], "g2"), "it was in g2 afterwards");
    assert!(is_anomaly([two, one, one, two], "g2"), "it had left g2 long before");
    assert!(!is_anomaly([None, None, one, two], "g2"), "it may have been in g2 at first");
    let grow = Fault { nemesis: Nemesis::Grow, ..struck("g2") };
    assert!(!is_anomaly_while([two, one, one, two], grow), "g2 may have had it for a moment");
}

#[test]
fn what_watchers_received_is_counted() {
    let change =
        Change { key: "k".into(), kind: "put".into(), value: Value::Number(1), version: 1 };
    let steps = [
        (Action::WatchStart, Stage::Fail, Value::None),
        (Action::WatchStart, Stage::Ok, Value::None),
        (Action::WatchPoll, Stage::Ok, Value::Changes(vec![change.clone(), change])),
        (Action::WatchResume, Stage::Ok, Value::None),
        (Action::WatchStart, Stage::Ok, Value::None),
    ];
    let events = steps.map(|(action, stage, value)| event(0, 1, stage, action, value));
    let expected = WatchFigures { watchers: 1, changes: 2, resumed: 1, restarted: 1 };
    assert_eq!((watches(&events), watches(&[])), (Some(expected), None));
}

#[test]
fn only_an_outage_or_a_late_close_excuses_a_dropped_burst() {
    // The burst is sent at 30 s. Returns the numbers of checked and of dropped bursts.
    let judged = |steps, nemesis, span, disruptions: &Disruptions| {
        let mut events = history(steps);
        for event in &mut events {
            event.time += 30_000 * NS_PER_MS;
        }
        let faults = vec![Fault { nemesis, ..fault(Effect::Observed, span) }];
        let setup = Setup { nemesis: vec![nemesis], ..setup(Workload::Resend) };
        let run = Recording { setup, faults, events, evidence: None };

        let (figures, dropped) = bursts::check(&run, disruptions);
        assert_eq!(bursts::unproven(&run.setup, &figures).is_empty(), figures.checked > 0);
        (figures.checked, dropped.len())
    };

    let during = (20_000, 40_000);
    for (steps, nemesis, span, expected) in [
        ("b3 r1 f3", Nemesis::SlowDisks, during, (1, 0)),
        ("b3 r1 f2", Nemesis::SlowDisks, during, (1, 1)),
        ("b3 r0 f0", Nemesis::BusyNeighbors, during, (1, 1)),
        ("b3( a/w1 b3) r0 f0", Nemesis::SlowDisks, during, (0, 0)),
        ("b3 r0 f0", Nemesis::Kill, (5_000, 10_000), (1, 1)),
        ("b3 r0 f0", Nemesis::Kill, (20_000, 28_000), (0, 0)),
        ("b3 r0 f0", Nemesis::Kill, (32_000, 33_000), (0, 0)),
        ("b3 r0 f0", Nemesis::Kill, (50_000, 51_000), (1, 1)),
    ] {
        let found = judged(steps, nemesis, span, &Disruptions::default());
        assert_eq!(found, expected, "{steps} with {nemesis:?} at {span:?}");
    }

    let spans = vec![(31_000 * NS_PER_MS, 32_000 * NS_PER_MS)];
    let election = Disruptions { elections: spans.clone(), ..Disruptions::default() };
    let hang = Disruptions { hangs: spans, ..Disruptions::default() };
    for disruptions in [election, hang] {
        assert_eq!(judged("b3 r0 f0", Nemesis::SlowDisks, during, &disruptions), (0, 0));
    }
}

#[test]
fn throughput_must_be_back_ten_seconds_after_a_fault_and_its_election() {
    // The fault lasts from 5 to 9 s. Its backlog commits at once, and then little until `back_ms`.
    for (back_ms, leader_ms, end_ms, expected) in [
        (18_500, 9_000, 30_000, (1, 0)),
        (19_500, 9_000, 30_000, (1, 1)),
        (19_500, 12_000, 30_000, (1, 0)),
        (19_500, 9_000, 15_000, (0, 0)),
    ] {
        let times = (0..5_000).step_by(10).chain(9_000..10_000);
        let times =
            times.chain((10_000..back_ms).step_by(500)).chain((back_ms..end_ms).step_by(10));
        let commit = |ms: u64| event(ms * NS_PER_MS, 0, Stage::Ok, Action::Increment, Value::None);
        let run = run(times.map(commit).collect(), vec![fault(Effect::Observed, (5_000, 9_000))]);
        let mut evidence = Evidence { healed: end_ms * NS_PER_MS, ..Evidence::default() };
        evidence.disruptions.leaderless.push((5_000 * NS_PER_MS, leader_ms * NS_PER_MS));

        let (measured, collapses) = recovery::check(&run, &evidence);
        assert_eq!((measured.len(), collapses.len()), expected, "{back_ms} {leader_ms} {end_ms}");
        assert_eq!(recovery::unproven(&run, &measured).is_empty(), !measured.is_empty());

        // A handover at the deadline postpones the measurement.
        evidence.disruptions.elections.push((19_000 * NS_PER_MS, 19_500 * NS_PER_MS));
        assert_eq!(recovery::check(&run, &evidence).1, []);
    }
}
