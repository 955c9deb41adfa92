//! Makes a Redis client try the next address of a DNS name.
//!
//! Client libraries do that only if the TCP connection is refused. After an error or a closed
//! connection, they return to the first address. But operators and peers need the same port, and
//! the kernel accepts a connection before its protocol is known. So when a Redis client comes to an
//! isolated node, the port stops listening for a moment, and then the client is disconnected. Its
//! next attempt is refused. Established connections are not affected.
//!
//! The port listens for more than two thirds of the time, however many clients come.

use std::io;
use std::time::Duration;

use rustix::net::Shutdown;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use crate::server::listener::ACCEPT_QUEUE_MAX;

/// Most clients reconnect within this time.
const REFUSAL_SHORT: Duration = Duration::from_millis(300);
/// For clients with a longer backoff, after short refusals have not helped.
const REFUSAL_LONG: Duration = Duration::from_secs(3);
const SHORT_REFUSALS_BEFORE_LONG: u32 = 2;
/// The shortest time between two long refusals.
const LONG_INTERVAL_MIN: Duration = Duration::from_secs(30);
/// The shortest time for which the port listens between two refusals.
const LISTENING_MIN: Duration = Duration::from_secs(1);
/// A refusal has helped if no other one is needed for this long.
const RELIEF: Duration = Duration::from_secs(10);
/// The pause before another attempt to listen.
const LISTEN_PAUSE: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum RefusalState {
    #[default]
    Listening,
    Requested,
    Refusing,
}

/// Lets connections ask their port to refuse new ones. Clones share it.
#[derive(Clone, Debug, Default)]
pub(super) struct PortRefusal(watch::Sender<RefusalState>);

/// The earlier refusals of a port.
#[derive(Debug, Default)]
pub(super) struct Schedule {
    ended: Option<Instant>,
    long_ended: Option<Instant>,
    in_a_row: u32,
}

impl Schedule {
    /// Plans a refusal that begins `now`, and returns its end.
    fn begin(&mut self, now: Instant) -> Instant {
        let is_within = |at: Option<Instant>, time| at.is_some_and(|at| now < at + time);
        self.in_a_row =
            if is_within(self.ended, RELIEF) { self.in_a_row.saturating_add(1) } else { 0 };

        let is_long = self.in_a_row >= SHORT_REFUSALS_BEFORE_LONG
            && !is_within(self.long_ended, LONG_INTERVAL_MIN);
        let end = now + if is_long { REFUSAL_LONG } else { REFUSAL_SHORT };

        self.ended = Some(end);
        if is_long {
            self.long_ended = Some(end);
        }
        end
    }

    fn earliest(&self) -> Option<Instant> {
        self.ended.map(|ended| ended + LISTENING_MIN)
    }
}

impl PortRefusal {
    /// Waits until the port refuses connections, at most for [`LISTENING_MIN`].
    pub(super) async fn request(&self) {
        // On such a system, a refusal would only keep new connections waiting in the accept queue.
        if !sagedb_platform::CAN_PAUSE_LISTENER {
            return;
        }

        self.0.send_modify(|state| {
            if *state == RefusalState::Listening {
                *state = RefusalState::Requested;
            }
        });
        self.0.subscribe().wait_for(|state| *state != RefusalState::Requested).await.ok();
    }

    /// Waits until a refusal is requested and allowed. Cancel-safe.
    pub(super) async fn due(&self, schedule: &Schedule) {
        self.0.subscribe().wait_for(|state| *state == RefusalState::Requested).await.ok();
        if let Some(earliest) = schedule.earliest() {
            sleep_until(earliest).await;
        }
    }

    /// Refuses connections for a while, and then listens again. The port stays bound.
    ///
    /// # Errors
    /// If the runtime can't watch the socket any more.
    pub(super) async fn refuse(
        &self,
        listener: TcpListener,
        schedule: &mut Schedule,
    ) -> io::Result<TcpListener> {
        // Take the socket from Tokio, which would treat it as closed forever after the shutdown.
        let listener = listener.into_std()?;
        rustix::net::shutdown(&listener, Shutdown::Read).ok();
        self.0.send_replace(RefusalState::Refusing);
        sleep_until(schedule.begin(Instant::now())).await;

        while let Err(error) = rustix::net::listen(&listener, ACCEPT_QUEUE_MAX) {
            tracing::warn!(%error, "could not listen again");
            sleep(LISTEN_PAUSE).await;
        }
        self.0.send_replace(RefusalState::Listening);
        TcpListener::from_std(listener)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_port_mostly_listens_however_many_clients_come() {
        let mut schedule = Schedule::default();
        let start = Instant::now();
        let mut now = start;
        let mut refusals = Vec::new();
        for _ in 0..1000 {
            refusals.push(schedule.begin(now) - now);
            now = schedule.earliest().expect("there was a refusal");
        }
        assert_eq!(refusals[..4], [REFUSAL_SHORT, REFUSAL_SHORT, REFUSAL_LONG, REFUSAL_SHORT]);
        assert!(refusals.iter().sum::<Duration>() < (now - start) / 3);
        now += LONG_INTERVAL_MIN;
        assert_eq!(schedule.begin(now) - now, REFUSAL_SHORT);
    }
}
