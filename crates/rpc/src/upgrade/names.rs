//! Resolves host names, and keeps the last addresses of each.
//!
//! A cluster must survive an outage of DNS, as its open connections do. So each new connection
//! starts a lookup in the background, but waits only briefly if the name has had addresses before.
//! Those may belong to another process by now, which TLS and the handshake detect.

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt, Shared};
use hyper_util::client::legacy::connect::dns::Name;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};
use tower_service::Service;

/// How long after the start of a lookup the last addresses are used instead.
const LOOKUP_WAIT: Duration = Duration::from_millis(100);
/// The shortest time between the starts of two lookups of one name.
const LOOKUP_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// The most names that are remembered.
const NAMES_MAX: usize = 4096;

type LookUp = dyn Fn(String) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>> + Send + Sync;

/// The resolver of a process.
#[derive(Clone, Debug)]
pub(super) struct Resolver(Arc<Names>);

struct Names {
    look_up: Box<LookUp>,
    known: Mutex<BTreeMap<String, Lookup>>,
}

/// The last lookup of a name.
#[derive(Clone)]
struct Lookup {
    started: Instant,
    result: Shared<BoxFuture<'static, Result<Vec<SocketAddr>, String>>>,
    /// The result of the last earlier lookup that has succeeded.
    earlier: Option<Vec<SocketAddr>>,
}

impl Resolver {
    /// Asks the resolver of the operating system.
    pub(super) fn of_system() -> Self {
        let look_up = async |name| Ok(tokio::net::lookup_host((name, 0)).await?.collect());
        let look_up = Box::new(move |name: String| look_up(name).boxed());
        Self(Arc::new(Names { look_up, known: Mutex::default() }))
    }
}

impl Names {
    /// The last lookup of `name`, or a new one if that is over and not recent.
    fn lookup(&self, name: &str) -> Lookup {
        let mut known = self.known.lock();
        let mut earlier = None;
        if let Some(last) = known.get(name) {
            match last.result.peek() {
                Some(result) if last.started.elapsed() >= LOOKUP_INTERVAL_MIN => {
                    earlier = result.clone().ok().or_else(|| last.earlier.clone());
                }
                Some(_) | None => return last.clone(),
            }
        } else if known.len() >= NAMES_MAX {
            known.pop_first();
        }

        let result = (self.look_up)(name.to_owned());
        let result = result.map(|found| found.map_err(|error| error.to_string())).boxed().shared();
        // The lookup completes even if all its callers time out.
        tokio::spawn(result.clone());
        let lookup = Lookup { started: Instant::now(), result, earlier };
        known.insert(name.to_owned(), lookup.clone());
        lookup
    }
}

impl Lookup {
    async fn addresses(self) -> Result<Vec<SocketAddr>, String> {
        let Some(earlier) = self.earlier else { return self.result.await };
        let result = timeout_at(self.started + LOOKUP_WAIT, self.result).await;
        Ok(result.ok().and_then(Result::ok).unwrap_or(earlier))
    }
}

impl Service<Name> for Resolver {
    type Response = std::vec::IntoIter<SocketAddr>;
    type Error = String;
    type Future = BoxFuture<'static, Result<Self::Response, String>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), String>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, name: Name) -> Self::Future {
        let lookup = self.0.lookup(name.as_str());
        Box::pin(async move {
            let addresses = lookup.addresses().await;
            let addresses = addresses.map_err(|error| format!("no address: {error}"))?;
            Ok(addresses.into_iter())
        })
    }
}

impl fmt::Debug for Names {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Names").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_name_keeps_its_last_address_while_lookups_fail_or_hang() {
        // Each lookup takes some seconds, and finds an address with this port, or fails.
        let script = [(0, None), (3, Some(1)), (0, None), (30, Some(2)), (0, Some(3))];
        let script = Mutex::new(script.into_iter());
        let look_up = move |_| {
            let (seconds, port) = script.lock().next().expect("no further lookup");
            let found = port.map(|port| vec![SocketAddr::from(([127, 0, 0, 1], port))]);
            let found = found.ok_or_else(|| io::Error::other("DNS is down"));
            sleep(Duration::from_secs(seconds)).map(|()| found).boxed()
        };
        let names = Names { look_up: Box::new(look_up), known: Mutex::default() };
        for (case, pause_s, port, wait) in [
            ("unknown", 0, None, Duration::ZERO),
            ("too soon for another lookup", 0, None, Duration::ZERO),
            ("the first address is worth waiting for", 1, Some(1), Duration::from_secs(3)),
            ("a failure", 0, Some(1), Duration::ZERO),
            ("a slow lookup", 1, Some(1), LOOKUP_WAIT),
            ("the same lookup", 20, Some(1), Duration::ZERO),
            ("a new address", 20, Some(3), Duration::ZERO),
        ] {
            sleep(Duration::from_secs(pause_s)).await;
            let started = Instant::now();
            let found = names.lookup("peer").addresses().await.ok().map(|all| all[0].port());
            assert_eq!((found, started.elapsed()), (port, wait), "{case}");
        }
    }
}
