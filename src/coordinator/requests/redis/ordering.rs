//! Keeps the order of a connection's units across groups (`docs/decisions/transactions.md`).
//!
//! A *run* is a sequence of consecutive units in one group. Sending each run after the replies to
//! the one before is always right. But `SET a 1`, `SET b 2`, … may have hundreds of runs, so many
//! writes share a transaction, and many reads are [validated](super::reads) together.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use keyspace::command::Access;
use keyspace::redis::error::CommandError;
use sagedb_base::limits::REQUEST_TIMEOUT_DEFAULT;
use sagedb_protocol::redis::Unit;
use sagedb_protocol::versions::ORDERED_PIPELINES;
use sagedb_types::error::Error;
use sagedb_types::ids::GroupId;
use sagedb_types::key::Key;

use crate::backend::Origin;
use crate::coordinator::requests::redis::merging::Purpose;
use crate::coordinator::requests::redis::{Replies, Route, Router, is_pop};
use crate::coordinator::ring_snapshot::RingSnapshot;

/// Units share a transaction if their runs would wait for this many syncs. It takes three itself,
/// shares no request with other clients, and makes each group depend on the deciding one.
const TRANSACTION_SYNCS_MIN: usize = 4;
/// Reads are validated if they have this many runs, because that takes two rounds itself.
const VALIDATED_RUNS_MIN: usize = 3;
/// If fewer than one in this many units succeed together, the others go run by run.
const PROGRESS_DIVISOR: usize = 8;

/// A group counts as down if requests have waited this long for it. Other errors come at once.
const WAITED_MIN: Duration = Duration::from_secs(2);

/// Consecutive units of one group, or one cross-shard unit.
struct Run {
    group: Option<GroupId>,
    units: usize,
    writes: bool,
}

impl Run {
    /// The syncs that it waits for if it is sent on its own.
    fn syncs(&self) -> usize {
        match (self.writes, self.group) {
            (false, _) => 0,
            (true, Some(_)) => 1,
            (true, None) => 2,
        }
    }
}

impl Router {
    /// Executes the first units, in their order. `by_runs` is [`Origin::order`].
    pub(super) async fn in_order(
        &self,
        ring: &RingSnapshot,
        origin: Origin<'_>,
        by_runs: &AtomicUsize,
        units: &[Unit],
    ) -> Replies {
        if units.len() > 1 && by_runs.load(Relaxed) == 0 {
            let (tried, replies) = self.together(ring, origin, units).await;
            // Another try after a few units would make the cost quadratic.
            if replies.len() * PROGRESS_DIVISOR < tried {
                by_runs.store(tried - replies.len(), Relaxed);
            }
            if !replies.is_empty() {
                return replies;
            }
        }

        let mut replies = match first_run(ring, origin, units) {
            Some((route, run)) => self.in_group(origin, route, run).await,
            None => self.cross_shard(ring, origin, units).await,
        };
        refuse_after_timeout(ring, origin, units, &mut replies);

        let answered = replies.iter().flatten().count();
        by_runs.store(by_runs.load(Relaxed).saturating_sub(answered), Relaxed);
        replies
    }

    /// Executes several runs at once, if that saves time. Returns the number of units that it has
    /// tried, and replies unless that has failed without an effect.
    async fn together(
        &self,
        ring: &RingSnapshot,
        origin: Origin<'_>,
        units: &[Unit],
    ) -> (usize, Replies) {
        let runs = shareable_runs(ring, origin, units);
        let count = |runs: &[Run]| runs.iter().map(|run| run.units).sum::<usize>();

        // The units of the other groups must not wait for one that is down, nor behind its locks.
        if ring.groups.iter().any(|group| group.leader().is_none()) {
            return (count(&runs), Vec::new());
        }

        // Cross-shard units share their transactions anyway.
        let syncs: usize = runs.iter().map(Run::syncs).sum();
        if syncs >= TRANSACTION_SYNCS_MIN && runs.iter().any(|run| run.group.is_some()) {
            let units = &units[..count(&runs)];
            return (units.len(), self.merge(origin, units, Purpose::Order).await);
        }

        let reads = &runs[..runs.iter().take_while(|run| !run.writes).count()];
        if reads.len() < VALIDATED_RUNS_MIN {
            return (0, Vec::new());
        }
        let units = &units[..count(reads)];
        let replies = self.read_validated(ring, origin, units).await.unwrap_or_default();
        (units.len(), replies.into_iter().map(Ok).map(Some).collect())
    }
}

/// The route and the units of the first run; `None` if the first unit is cross-shard.
fn first_run<'a>(
    ring: &RingSnapshot,
    origin: Origin<'_>,
    units: &'a [Unit],
) -> Option<((GroupId, Key), &'a [Unit])> {
    let mut routes = units.iter().map(|unit| Router::route(ring, origin, unit).group);
    let (group, key) = routes.next()??;
    let others = routes.take_while(|route| route.as_ref().is_some_and(|(own, _)| *own == group));
    Some(((group, key), &units[..=others.count()]))
}

/// If the first units have waited for a group in vain, refuses the later units of that group.
/// Otherwise each of their runs would wait as long, and hold up those of the other groups.
fn refuse_after_timeout(
    ring: &RingSnapshot,
    origin: Origin<'_>,
    units: &[Unit],
    replies: &mut Replies,
) {
    if origin.deadline.left() >= REQUEST_TIMEOUT_DEFAULT.saturating_sub(WAITED_MIN) {
        return;
    }

    let group_of = |unit| Router::route(ring, origin, unit).group.map(|(group, _)| group);
    let has_failed = matches!(
        replies.first(),
        Some(Some(Err(CommandError::Unavailable(_) | CommandError::OutcomeUnknown(_))))
    );
    let failed = if has_failed { group_of(&units[0]) } else { None };

    let later = units[replies.len()..].iter().map(|unit| {
        let group = ring.group(group_of(unit)?)?;
        let error = || Error::unavailable(format!("shard {} doesn't answer", group.name)).into();
        (Some(group.id) == failed || group.outage() >= Some(WAITED_MIN)).then(|| Err(error()))
    });
    replies.extend(later);
}

/// The runs up to the first unit that a transaction would change or slow down, such as a script.
fn shareable_runs(ring: &RingSnapshot, origin: Origin<'_>, units: &[Unit]) -> Vec<Run> {
    let keeps_pops = ring.level() >= ORDERED_PIPELINES;
    let mut runs: Vec<Run> = Vec::new();
    for unit in units {
        let Route { group, is_independent } = Router::route(ring, origin, unit);
        if !is_independent || (is_pop(unit) && !keeps_pops) {
            break;
        }

        let group = group.map(|(group, _)| group);
        let writes = unit.access() > Access::Read;
        match runs.last_mut() {
            Some(last) if group.is_some() && last.group == group => {
                last.units += 1;
                last.writes |= writes;
            }
            Some(_) | None => runs.push(Run { group, units: 1, writes }),
        }
    }
    runs
}
