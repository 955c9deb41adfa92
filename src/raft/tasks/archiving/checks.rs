//! Each replica [reads the archive back](crate::archive::read_back), for its status. At a leader,
//! the result also tells `upkeep` when the archive needs a snapshot.
//!
//! A fault is reported at most [`CHECK_INTERVAL`] and [`GRACE`] after a check can see it.

use std::pin::pin;
use std::time::Duration;

use sagedb_types::ids::GroupId;
use sagedb_types::ring::topology::{Epoch, Topology};
use tokio::time::{Instant, sleep, timeout};

use crate::archive::progress::{ArchiveOptions, report};
use crate::archive::read_back::{Evidence, ReadBack, Viewpoint};
use crate::raft::replica::Replica;
use crate::raft::tasks::archiving::is_archived;
use crate::store::datadir::marker;
use crate::store::state::State;
use crate::store::threads::on_thread;

/// The time between the beginnings of two checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(20);
/// A new problem is reported only if it lasts this long. After a start, a snapshot or a change of
/// the ring, the groups need a few seconds for a common restore point.
const GRACE: Duration = Duration::from_secs(8);
/// The pause between two checks during that time, and the shortest pause.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// A check that takes longer is a problem.
const CHECK_TIME_MAX: Duration = Duration::from_secs(25);
/// How often a replica looks whether its [`Duty`] has changed.
const DUTY_INTERVAL: Duration = Duration::from_millis(250);

/// Determines what a replica reads. Evidence for another duty doesn't count.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Duty {
    group: GroupId,
    /// The epoch of the ring, if the replica leads.
    leads_in: Option<Epoch>,
}

/// Reads the archive back periodically, and publishes the results. Never returns.
pub(crate) async fn run(replica: Replica, options: ArchiveOptions) {
    let progress = &replica.archive;
    let mut reader = ReadBack::default();
    let mut failing_since = None;
    loop {
        let claim = replica.state.read(|state| state.claim.clone());
        let Some((duty, claim)) = duty_of(&replica).zip(claim) else {
            sleep(DUTY_INTERVAL).await;
            continue;
        };

        look_for_other_clusters(&replica, &options, &claim.topology).await;

        let began = Instant::now();
        let Evidence { newest, problem, audit } =
            check(&replica, &options, &mut reader, duty, &claim.topology).await;

        // During the grace period, a new problem doesn't withdraw the last restore point.
        if problem.is_none() {
            failing_since = None;
        } else if failing_since.is_none() {
            failing_since = Some(began);
        }
        let is_in_grace = failing_since.is_some_and(|since| since.elapsed() < GRACE);
        if newest.is_some() || !is_in_grace {
            progress.confirm(newest);
        }

        // Record that the archive exists, so that an empty bucket is later recognized as a loss.
        if newest.is_some() {
            let data = replica.options.data.clone();
            let id = options.id(claim.topology.cluster);
            // If this fails, the next check tries again.
            on_thread(move || marker::record_archive(&data, id)).await.ok();
        }

        // During the grace period, check again soon instead of reporting.
        let mut next = began + CHECK_INTERVAL;
        if is_in_grace {
            next = began;
        } else {
            report(&progress.check_error, "reading the archive back", problem);
            *progress.audit.lock() = audit.map(|audit| (began, audit));
        }

        // A change of duty ends the pause, and invalidates the evidence.
        let next = next.max(Instant::now() + RETRY_PAUSE);
        while Instant::now() < next && duty_of(&replica) == Some(duty) {
            sleep(DUTY_INTERVAL).await;
        }
        if duty_of(&replica) != Some(duty) {
            progress.confirm(None);
        }
    }
}

/// Lists the other clusters in the archive once, unless the group has keys. A machine that was
/// rebuilt without its data founds a new cluster, and only the archive shows that.
async fn look_for_other_clusters(replica: &Replica, options: &ArchiveOptions, topology: &Topology) {
    let known = &replica.archive.other_clusters;
    if replica.state.read(State::client_keys) > 0 {
        *known.lock() = Some(Vec::new());
    }
    if known.lock().is_some() {
        return;
    }

    // The check that follows reports an archive that can't be read.
    let listed = timeout(CHECK_TIME_MAX, options.bucket.clusters()).await;
    let Ok(Ok(mut others)) = listed else { return };
    others.retain(|cluster| *cluster != topology.cluster);
    *known.lock() = Some(others.clone());

    let data = replica.options.data.clone();
    let id = options.id(topology.cluster);
    let is_new = on_thread(move || !marker::has_archive(&data, id)).await.unwrap_or(true);
    if let Some(other) = others.first()
        && is_new
        && replica.group.id() == Some(topology.home)
    {
        tracing::warn!(
            %other,
            "this cluster is new and empty, but its archive has another cluster; if that one has \
             lost its data, restore it"
        );
    }
}

/// `None` until the group is part of a ring.
fn duty_of(replica: &Replica) -> Option<Duty> {
    let leads = replica.group.leads();
    if !is_archived(replica) {
        return None;
    }

    replica.state.read(|state| {
        let epoch = state.claim.as_ref()?.topology.epoch;
        let leads_in = if leads { Some(epoch) } else { None };
        Some(Duty { group: state.group.as_ref()?.0, leads_in })
    })
}

/// Reads the archive back once. A slow check is reported as a problem, but runs to its end.
async fn check(
    replica: &Replica,
    options: &ArchiveOptions,
    reader: &mut ReadBack,
    duty: Duty,
    topology: &Topology,
) -> Evidence {
    let progress = &replica.archive;
    let uploaded = progress.archived.lock().map_or(0, |archived| archived.next);
    let from = Viewpoint {
        topology,
        group: duty.group,
        uploaded: duty.leads_in.map(|_| uploaded),
        now: replica.time.now().group_ms(),
    };

    let archive = options.bucket.of(topology.cluster);
    let mut checking = pin!(reader.check(&archive, &from));
    if let Ok(evidence) = timeout(CHECK_TIME_MAX, &mut checking).await {
        return evidence;
    }

    progress.confirm(None);
    let problem = format!("reading the archive takes more than {CHECK_TIME_MAX:?}");
    report(&progress.check_error, "reading the archive back", Some(problem));

    // Keep waiting: a read of a mount that hangs can't be cancelled, so each new check would block
    // another thread.
    checking.await
}
