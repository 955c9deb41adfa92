//! The driver of the [leadership](crate::raft::leadership) state machine. It feeds the machine
//! events, the health of the group and the time, and executes its actions. No other code starts an
//! election or a transfer once the group has formed.

mod pings;
mod reports;
mod survey;

use std::sync::Arc;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::TransferLeaderRequest;
use sagedb_types::host;
use sagedb_types::ids::Vote;
use sagedb_types::timeouts::slow_disks;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{sleep, timeout};

use crate::raft::adapter::convert;
use crate::raft::leadership::events::{Action, ClientPause, Event, Stance};
use crate::raft::leadership::health::Role;
use crate::raft::leadership::{Leadership, TICK};
use crate::raft::replica::Replica;
use crate::raft::replication::leadership_handle::QueuedEvent;
use crate::raft::tasks::leadership::reports::Reports;

/// Runs for as long as the replica does.
pub(crate) async fn run(replica: Replica, events: mpsc::Receiver<QueuedEvent>) {
    let (probes, suspects) = mpsc::channel(1);
    let mut driver = Driver {
        machine: Leadership::new(replica.group.timing, host::random()),
        reports: Reports::new(replica.clone()),
        replica: replica.clone(),
        probes,
        waiters: Vec::new(),
    };

    tokio::select! {
        biased;
        () = driver.run(events) => {}
        () = pings::probe_leaders(&replica.group, suspects) => {}
        () = pings::ping_members(&replica) => {}
        () = survey::run(&replica) => {}
    }
}

struct Driver {
    replica: Replica,
    machine: Leadership,
    reports: Reports,
    /// The leader to probe next.
    probes: mpsc::Sender<Vote>,
    /// The callers that wait for the end of a handover, and of its pause.
    waiters: Vec<oneshot::Sender<()>>,
}

impl Driver {
    /// Takes steps until Raft stops.
    async fn run(&mut self, mut events: mpsc::Receiver<QueuedEvent>) {
        let group = Arc::clone(&self.replica.group);
        let mut changes = group.changes.clone();
        loop {
            let pause = self.machine.stance().next_step.saturating_sub(group.leadership.now());
            let event = tokio::select! {
                biased;
                Some(QueuedEvent { event, waiter }) = events.recv() => {
                    self.waiters.extend(waiter);
                    event
                }
                result = changes.changed() => match result {
                    Ok(()) => Event::Tick,
                    Err(_) => return,
                },
                () = sleep(pause) => Event::Tick,
            };
            self.step(event).await;
        }
    }

    /// Passes one event to the state machine, and executes the resulting actions.
    async fn step(&mut self, event: Event) {
        let now = self.replica.group.leadership.now();
        let mut health = self.replica.health();
        if health.raft.role == Role::Leader
            && let Some(clients) = self.replica.siblings.clients()
        {
            health.clients = clients.writes(&health.me.member.url);
        }
        let actions = self.machine.step(event, &health, now);

        self.adopt(self.machine.stance());
        self.replica.storage.lost_files.set_group_affected(health.depends_on_lost_files());
        for action in actions {
            // On a hung disk, openraft's queue may be full. The machine repeats what matters.
            timeout(TICK, self.execute(action)).await.ok();
        }
        self.reports.observe(&health);
    }

    /// Publishes the state machine's stance to the rest of the replica, and to openraft.
    fn adopt(&mut self, stance: Stance) {
        let group = &self.replica.group;
        if stance.client_pause != group.leadership.stance().client_pause
            && let Some(clients) = self.replica.siblings.clients()
        {
            clients.set_pause(stance.client_pause);
        }

        group.leadership.publish(stance);
        slow_disks::record(group.id().unwrap_or_default(), stance.slow_sync);
        self.replica.storage.reserve.set_group_full(stance.refuses_puts);

        // Dropping the senders wakes the callers that wait for the end of the handover.
        if !stance.is_handing_over
            && matches!(stance.client_pause, None | Some(ClientPause::Closing))
        {
            self.waiters.clear();
        }

        // A leader ignores the trigger of an election, so it needs openraft's own timer.
        let config = group.raft.runtime_config();
        if config.is_elect_enabled() != stance.resigns {
            config.elect(stance.resigns);
        }
    }

    /// Executes an action. Errors are ignored: openraft's calls fail only once it has stopped,
    /// which ends the driver.
    async fn execute(&mut self, action: Action) {
        let raft = &self.replica.group.raft;
        match action {
            Action::Probe { leader } => {
                self.probes.try_send(leader).ok();
            }
            Action::EndLease { leader } => {
                // A transfer ends the lease. This one names the old leader as its own successor, so
                // it has no other effect.
                let from = convert::raft_vote(&leader);
                let transfer = TransferLeaderRequest::new(from, leader.node, None);
                raft.handle_transfer_leader(transfer).await.ok();
            }
            Action::Stand => {
                let pre_vote = true;
                raft.trigger().elect(pre_vote).await.ok();
            }
            Action::Transfer { successor } => {
                let group = &self.replica.group;
                group.leadership.record_handover(group.term());
                raft.trigger().transfer_leader(successor).await.ok();
            }
            Action::Announce { leader, end } => self.reports.new_leader(leader, end),
            Action::ReportHandover { successor, reason } => {
                self.reports.handover(successor, reason);
            }
            Action::ReportFailedHandover { successor } => self.reports.failed_handover(successor),
            Action::ReportStall { penalty } => tracing::warn!(
                ?penalty,
                "stepping down: followers answer, but get no entries; check the MTU and firewalls"
            ),
        }
    }
}
