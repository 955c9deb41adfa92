//! Checks queues: clients add jobs, take them, which moves each job to a second list, and remove
//! them from there when they are done. At the end, both lists are read.
//!
//! Every job that was added must then be done or in one of the lists, and no job may be delivered
//! to two clients.
//!
//! Other queues are only popped. There, each pop with an unknown outcome may lose one job. With
//! `redeliver-keys` it may lose none, but a job may be delivered again.

use std::collections::{HashMap, HashSet};

use crate::Keys;
use crate::anomaly::{Anomaly, Kind};
use crate::event::{Action, Operation, Stage};
use crate::names::{is_popped, is_redelivered};
use crate::value::Value;

pub(super) fn check(keys: &Keys<'_>) -> Vec<Anomaly> {
    keys.iter().flat_map(|(queue, operations)| check_queue(queue, operations)).collect()
}

/// What has happened to a job.
#[derive(Default)]
struct Job<'a> {
    added: Option<&'a Operation<'a>>,
    taken: Option<&'a Operation<'a>>,
    /// Whether a client has tried to remove it.
    ended: bool,
    removed: Option<&'a Operation<'a>>,
}

fn check_queue(queue: &str, operations: &[Operation<'_>]) -> Vec<Anomaly> {
    let mut anomalies = Vec::new();
    let mut report = |kind, detail, operation: &Operation<'_>| {
        anomalies.push(Anomaly::new(kind, queue, detail, operation.positions()));
    };

    // Collect what has happened to each job.
    let mut jobs: HashMap<u64, Job<'_>> = HashMap::new();
    let mut last_read = None;
    let is_once = !is_redelivered(queue);
    let mut unknown_pops = 0;
    for operation in operations {
        let number = operation.last_event().value.number();
        match operation.invocation.action {
            Action::Push => jobs.entry(number).or_default().added = Some(operation),
            Action::Take if operation.ok().is_some() && number > 0 => {
                let job = jobs.entry(number).or_default();
                if job.taken.replace(operation).is_some() && is_once {
                    report(Kind::QueueBroken, format!("{number} was taken twice"), operation);
                }
                if is_popped(queue) {
                    job.ended = true;
                    job.removed = Some(operation).filter(|_| is_once);
                }
            }
            Action::Take if operation.stage() == Stage::Info && is_popped(queue) && is_once => {
                unknown_pops += 1;
            }
            Action::Finish => {
                let job = jobs.entry(number).or_default();
                if let Some((_, event)) = operation.ok() {
                    let existed = event.existed == Some(true);
                    if !existed && !job.ended {
                        let detail = format!("{number} was taken and is missing");
                        report(Kind::QueueBroken, detail, operation);
                    }
                    if existed && job.removed.replace(operation).is_some() {
                        report(Kind::QueueBroken, format!("{number} was removed twice"), operation);
                    }
                }
                job.ended |= operation.stage() != Stage::Fail;
            }
            Action::FinalRead if operation.ok().is_some() => last_read = Some(operation),
            _ => {}
        }
    }

    let mut present = HashSet::new();
    if let Some(read) = last_read {
        let Value::List(list) = &read.last_event().value else {
            report(Kind::ForeignValue, format!("read {}", read.last_event().value), read);
            return anomalies;
        };
        for number in list {
            if !present.insert(*number) {
                report(Kind::QueueBroken, format!("{number} is there twice"), read);
            }
        }
    }

    // Compare each job with the final read.
    for (number, job) in &jobs {
        let seen = job.taken.or(last_read.filter(|_| present.contains(number)));
        match (job.added, seen) {
            (None, Some(seen)) => {
                report(Kind::ForeignValue, format!("{number} was never added"), seen);
            }
            (Some(added), Some(_)) if added.stage() == Stage::Fail => {
                report(Kind::FailedWriteSeen, format!("{number} was refused and is there"), added);
            }
            _ => {}
        }

        if let Some(removed) = job.removed.filter(|_| present.contains(number)) {
            report(Kind::QueueBroken, format!("{number} is there after its removal"), removed);
        }

        // Each pop with an unknown outcome excuses one missing job.
        let is_lost = last_read.is_some() && !present.contains(number) && !job.ended;
        if let Some(added) = job.added.filter(|added| is_lost && added.ok().is_some()) {
            if unknown_pops == 0 {
                report(Kind::LostWrite, format!("{number} was added and is missing"), added);
            }
            unknown_pops -= u32::from(unknown_pops > 0);
        }
    }

    let foreign = present.iter().filter(|number| !jobs.contains_key(number));
    for (number, read) in foreign.zip(last_read.into_iter().cycle()) {
        report(Kind::ForeignValue, format!("{number} was never added"), read);
    }
    anomalies
}

#[cfg(test)]
mod tests {
    use crate::anomaly::Kind;
    use crate::notation::history;
    use crate::{Workload, check};

    fn kinds(steps: &str) -> Vec<Kind> {
        let found = check(Workload::Queue, false, &history(steps)).anomalies;
        let mut kinds: Vec<Kind> = found.iter().map(|one| one.kind).collect();
        kinds.sort_unstable();
        kinds.dedup();
        kinds
    }

    #[test]
    fn a_popped_job_is_delivered_at_most_once_or_with_redelivery_at_least_once() {
        for (steps, once, redelivered) in [
            ("p1 t1 f[]", None, None),
            ("p1 f[]", Some(Kind::LostWrite), Some(Kind::LostWrite)),
            ("p1 t0? f[]", None, Some(Kind::LostWrite)),
            ("p1 p2 t0? f[]", Some(Kind::LostWrite), Some(Kind::LostWrite)),
            ("p1 t1 t1 f[]", Some(Kind::QueueBroken), None),
            ("p1 t1 f[1]", Some(Kind::QueueBroken), None),
        ] {
            for (queue, expected) in [("queue-4-0", once), ("queue-2-0", redelivered)] {
                let steps: Vec<_> =
                    steps.split(' ').map(|step| format!("{queue}/{step}")).collect();
                assert_eq!(kinds(&steps.join(" ")), Vec::from_iter(expected), "{steps:?}");
            }
        }
    }

    #[test]
    fn every_job_is_done_or_still_there() {
        for steps in [
            "p1 p2 2:t1 p3 2:e1 f[23]",
            "p1? p2- f[]",
            "p1? f[1]",
            // The reply was lost, so the second attempt finds nothing.
            "p1 t1 e1? 2:e1n f[]",
            "p1 t1 e1? f[1]",
            // It is unknown which client has the job.
            "p1 t0? f[1]",
            "p1 t1 e1- f[1]",
            "p1 t0 p2",
        ] {
            assert_eq!(kinds(steps), [], "{steps}");
        }
        for (steps, kind) in [
            ("p1 f[]", Kind::LostWrite),
            ("p1 t1 f[]", Kind::LostWrite),
            ("p1 t0? f[]", Kind::LostWrite),
            ("p1 t1 2:t1 f[1]", Kind::QueueBroken),
            ("p1 t1 e1n f[]", Kind::QueueBroken),
            ("p1 t1 e1 2:e1 f[]", Kind::QueueBroken),
            ("p1 t1 e1 f[1]", Kind::QueueBroken),
            ("p1 f[11]", Kind::QueueBroken),
            ("p1- f[1]", Kind::FailedWriteSeen),
            ("p1 f[12]", Kind::ForeignValue),
            ("t1 f[1]", Kind::ForeignValue),
        ] {
            assert_eq!(kinds(steps), [kind], "{steps}");
        }
    }
}
