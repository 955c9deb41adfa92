//! Queues. Clients push their requests' ids, and take them with blocking and other commands.
//!
//! - An element is taken at most once, and only if its push may have taken effect.
//! - An element is lost only to a pop whose outcome is unknown, and never to a planned event.
//! - A take returns neither nil nor a later element while an earlier one is in the queue. A
//!   blocking pop whose client has left may have held that one for a while.
//!
//! Unknown pops could hide a lost element. So half of the queues are not popped: each take moves
//! its element to a key of its own, which shows in the end what the take has really done.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use keyspace::redis::reply::Reply;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::sim::random::{below, one_of, percent};
use crate::sim::redis::client::{ClientContext, SimClient};
use crate::sim::redis::request::{Method, SimOutcome, SimRequest, numbers};

/// The queues whose elements are popped, and those whose elements are moved.
const POPPED: Range<usize> = 0..2;
const MOVED: Range<usize> = 2..4;
/// The timeouts of blocking commands, in milliseconds.
const BLOCK_MS: Range<usize> = 10..150;
/// The same for commands that may time out while their messages are in flight.
const SHORT_BLOCK_MS: Range<usize> = 1..20;
/// Without faults, a blocked client must get an element within this time after the push.
const WAKE_UP_MAX: Duration = Duration::from_secs(8);

/// Orders invocations and completions.
type Moment = u64;

#[derive(Clone, Debug)]
struct Push {
    queue: usize,
    during: Range<Moment>,
    outcome: SimOutcome,
}

#[derive(Clone, Debug)]
struct Take {
    id: u32,
    /// It takes from the first of these that has an element.
    queues: Range<usize>,
    /// The key that it moves its element to.
    target: Option<String>,
    during: Range<Moment>,
    /// What it has taken: at most one element. `None` if that is unknown.
    taken: Option<Vec<u64>>,
    is_done: bool,
    blocks: bool,
}

#[derive(Default)]
struct QueueHistory {
    now: Moment,
    pushes: BTreeMap<u64, Push>,
    takes: Vec<Take>,
    /// The elements that are in the queues in the end.
    left: Option<Vec<u64>>,
    /// Whether the run has had only planned events.
    is_planned: bool,
}

/// The workload and its history.
#[derive(Default)]
pub(super) struct Queues(Mutex<QueueHistory>);

impl Queues {
    /// Pushes or takes an element. Takes are more frequent, so that queues are often empty.
    pub(super) async fn act(&self, client: &mut SimClient<'_>) {
        let id = client.shared.next_id();
        let queue = below(MOVED.end);
        let invoked = self.tick();

        if percent(45) {
            let commands = vec![format!("RPUSH {} {id}", name(queue))];
            let outcome =
                client.send_one(SimRequest { id, method: Method::draw(1), commands }).await;
            let push = Push { queue, during: invoked..self.tick(), outcome };
            self.0.lock().pushes.insert(id.into(), push);
            return;
        }

        let source = name(queue);
        let block_ms = if percent(50) { BLOCK_MS } else { SHORT_BLOCK_MS };
        let seconds = format!("0.{:03}", one_of(&block_ms));
        // With the hash tag of its queue, a target is in the same group.
        let target = format!("{}taken-{id}", if percent(60) { &source } else { "" });
        let mut queues = queue..queue + 1;
        let blocks = percent(40);
        let command = match (MOVED.contains(&queue), blocks) {
            (true, true) => format!("BLMOVE {source} {target} LEFT RIGHT {seconds}"),
            (true, false) => format!("LMOVE {source} {target} LEFT RIGHT"),
            (false, true) if percent(50) => format!("BLPOP {source} {seconds}"),
            (false, true) => {
                queues = POPPED;
                format!("BLPOP {} {seconds}", POPPED.map(name).collect::<Vec<_>>().join(" "))
            }
            (false, false) => format!("LPOP {source}"),
        };

        let method = if blocks && percent(80) { Method::Alone } else { Method::draw(1) };
        let outcome = client.send_one(SimRequest { id, method, commands: vec![command] }).await;
        let (taken, is_done) = match outcome {
            SimOutcome::Done(replies) => (Some(numbers(&replies[0])), true),
            SimOutcome::Failed => (Some(Vec::new()), false),
            SimOutcome::Unknown => (None, false),
        };

        let target = MOVED.contains(&queue).then_some(target);
        let during = invoked..self.tick();
        self.0.lock().takes.push(Take { id, queues, target, during, taken, is_done, blocks });
    }

    fn tick(&self) -> Moment {
        let mut history = self.0.lock();
        history.now += 1;
        history.now
    }

    /// Reads all queues and targets atomically, and compares each target with its move's reply.
    pub(super) async fn read_all(&self, client: &mut SimClient<'_>) {
        let targets: Vec<_> =
            self.0.lock().takes.iter().filter_map(|it| it.target.clone()).collect();
        let keys = (0..MOVED.end).map(name).chain(targets);
        let reads: Vec<_> = keys.map(|key| format!("LRANGE {key} 0 -1")).collect();
        let replies = client.insist(Method::Multi, &reads).await;
        let (queues, targets) = replies.split_at(MOVED.end);

        let mut history = self.0.lock();
        history.is_planned = client.shared.config.is_planned;
        history.left = Some(queues.iter().flat_map(numbers).collect());
        for (take, target) in history.takes.iter_mut().filter(|it| it.target.is_some()).zip(targets)
        {
            let id = take.id;
            let moved = numbers(target);
            if take.taken.as_ref().map_or(moved.len() > 1, |taken| *taken != moved) {
                let told = &take.taken;
                client.shared.report(format!("queue-broken: r{id} moved {moved:?}, not {told:?}"));
            }
            take.taken = Some(moved);
        }
    }

    pub(super) fn violations(&self) -> Vec<String> {
        let found = self.0.lock().violations();
        found.into_iter().map(|what| format!("queue-broken: {what}")).collect()
    }
}

impl QueueHistory {
    fn violations(&self) -> Vec<String> {
        let mut found = Vec::new();
        // Until when each element has certainly stayed in its queue.
        let mut stayed: BTreeMap<u64, Moment> = BTreeMap::new();
        let taken = self.takes.iter().flat_map(|take| {
            take.taken.iter().flatten().map(|element| (*element, take.during.start))
        });
        let left = self.left.iter().flatten().map(|element| (*element, Moment::MAX));
        for (element, until) in taken.chain(left) {
            if stayed.insert(element, until).is_some() {
                found.push(format!("{element} exists twice"));
            }
            if self.pushes.get(&element).is_none_or(|push| push.outcome == SimOutcome::Failed) {
                found.push(format!("{element} was never pushed"));
            }
        }

        // A take must not skip an element that was in its queue all the time.
        let pushed =
            || self.pushes.iter().filter(|(_, it)| matches!(it.outcome, SimOutcome::Done(_)));
        let mut held = BTreeSet::new();
        for take in self.takes.iter().filter(|take| take.is_done) {
            let got = take.taken.iter().flatten().find_map(|element| self.pushes.get(element));
            let (queues, since) = got.map_or((take.queues.clone(), take.during.start), |push| {
                (push.queue..push.queue + 1, push.during.start)
            });
            let skipped = pushed().find(|(element, push)| {
                let has_stayed = stayed.get(element).is_some_and(|until| *until > take.during.end);
                queues.contains(&push.queue) && push.during.end < since && has_stayed
            });
            let Some((element, push)) = skipped else { continue };
            let abandoned = self.takes.iter().filter(|pop| {
                pop.blocks && pop.taken.is_none() && pop.during.start < take.during.end
            });
            held.insert(element);
            if MOVED.contains(&push.queue) || held.len() > abandoned.count() {
                found.push(format!("r{} has missed {element}", take.id));
            }
        }

        // Each pop with an unknown outcome excuses one lost element, unless all faults are planned.
        for queues in [POPPED, MOVED].into_iter().filter(|_| self.left.is_some()) {
            let lost = pushed().filter(|(_, push)| queues.contains(&push.queue));
            let lost: Vec<_> = lost.map(|it| it.0).filter(|it| !stayed.contains_key(it)).collect();
            let pops = self.takes.iter().filter(|take| queues.contains(&take.queues.start));
            let unknown = pops.filter(|take| take.taken.is_none()).count();
            let excused = if self.is_planned { 0 } else { unknown };
            if lost.len() > excused {
                found.push(format!("{lost:?} are lost, with {unknown} unknown pops"));
            }
        }

        found
    }
}

fn name(queue: usize) -> String {
    format!("{{queue-{queue}}}")
}

/// Checks that a push wakes a blocked client.
pub(super) async fn check_wake_up(shared: &ClientContext) {
    let mut waiter = SimClient::new(shared);
    let mut pusher = SimClient::patient(shared);
    waiter.timeout = 3 * WAKE_UP_MAX;
    let key = format!("wake-{}", shared.next_id());
    let seconds = (2 * WAKE_UP_MAX).as_secs();
    let pop = waiter.request(Method::Alone, vec![format!("BLPOP {key} {seconds}")]);

    let push = async {
        sleep(Duration::from_millis(one_of(&BLOCK_MS) as u64)).await;
        pusher.insist(Method::Alone, &[format!("RPUSH {key} 1")]).await;
        Instant::now()
    };

    let (popped, pushed_at) = tokio::join!(biased; waiter.send_one(pop), push);
    if popped == SimOutcome::Done(vec![Reply::Nil]) && pushed_at.elapsed() > WAKE_UP_MAX {
        shared.report(format!("queue-broken: a push to {key} has not woken its client"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The violations if 1 and 2 are pushed, and then popped with these results.
    fn violations(pops: &[Option<&[u64]>], left: &[u64]) -> Vec<String> {
        let mut history = QueueHistory { left: Some(left.to_vec()), ..QueueHistory::default() };
        for element in [1, 2] {
            let during = 2 * element..2 * element + 1;
            let outcome = SimOutcome::Done(Vec::new());
            history.pushes.insert(element, Push { queue: 0, during, outcome });
        }
        for (id, taken) in (5..).zip(pops) {
            let at = 2 * u64::from(id);
            let is_done = taken.is_some();
            let taken = taken.map(Vec::from);
            let queues = 0..1;
            let during = at..at + 1;
            history.takes.push(Take {
                id,
                queues,
                target: None,
                during,
                taken,
                is_done,
                blocks: false,
            });
        }
        history.violations()
    }

    #[test]
    fn each_element_is_taken_once_and_in_order() {
        assert_eq!(violations(&[Some(&[1]), Some(&[2]), Some(&[])], &[]), [""; 0]);
        assert_eq!(violations(&[None], &[2]), [""; 0]);
        assert_eq!(violations(&[Some(&[1])], &[1, 2]), ["1 exists twice"]);
        assert_eq!(violations(&[], &[1, 2, 3]), ["3 was never pushed"]);
        assert_eq!(violations(&[Some(&[2]), Some(&[1])], &[]), ["r5 has missed 1"]);
        assert_eq!(violations(&[Some(&[1]), Some(&[])], &[2]), ["r6 has missed 2"]);
        assert_eq!(violations(&[None], &[]), ["[1, 2] are lost, with 1 unknown pops"]);
    }
}
