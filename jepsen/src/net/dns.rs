//! A DNS server that can fail, for the resolver of the servers' C library.
//!
//! That resolver can only be redirected by `/etc/resolv.conf`, and only to port 53. So the harness
//! restarts itself in a mount namespace and a network namespace of its own. A server with a proxy
//! resolves only the name of the proxy, but it does so wherever it would resolve that of a peer.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context, Result};
use tokio::net::UdpSocket;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::net::namespace::{is_isolated, run};

/// The name of the proxies. The server answers every name with 127.0.0.1.
pub(super) const HOST: &str = "proxy.sage.test";
const FILES: [(&str, &str); 2] =
    [("resolv.conf", "nameserver 127.0.0.53\n"), ("nsswitch.conf", "hosts: files dns\n")];
const HEADER_BYTES: usize = 12;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Health {
    Healthy,
    /// Answers wait until the server is healthy again.
    Hanging,
    /// The answer is that the name does not exist.
    Denying,
}

/// The server. It stops when the last clone is dropped.
#[derive(Clone, Debug)]
pub(crate) struct Dns {
    health: watch::Sender<Health>,
    failed: Arc<AtomicU64>,
    _task: Arc<JoinSet<()>>,
}

impl Dns {
    /// Starts the server, with the resolver's files in `directory`; `None` without namespaces.
    pub(crate) async fn start(directory: &Path) -> Result<Option<Self>> {
        if !is_isolated() {
            return Ok(None);
        }
        for (name, text) in FILES {
            let file = directory.join(name);
            std::fs::write(&file, text)?;
            run("mount", &["--bind", &file.display().to_string(), &format!("/etc/{name}")])?;
        }
        let socket = UdpSocket::bind("127.0.0.53:53").await.context("the port of DNS")?;
        let health = watch::Sender::new(Health::Healthy);
        let failed = Arc::default();
        let task = JoinSet::from_iter([serve(socket, health.subscribe(), Arc::clone(&failed))]);
        Ok(Some(Self { health, failed, _task: Arc::new(task) }))
    }

    pub(crate) fn set(&self, health: Health) {
        self.health.send_replace(health);
    }

    /// The number of queries that arrived while the server was not healthy.
    pub(crate) fn failed_queries(&self) -> u64 {
        self.failed.load(Ordering::Relaxed)
    }
}

async fn serve(socket: UdpSocket, health: watch::Receiver<Health>, failed: Arc<AtomicU64>) {
    let socket = Arc::new(socket);
    let mut replies = JoinSet::new();
    let mut query = [0; 512];
    loop {
        let Ok((length, client)) = socket.recv_from(&mut query).await else { continue };
        let now = *health.borrow();
        failed.fetch_add(u64::from(now != Health::Healthy), Ordering::Relaxed);
        let Some(answer) = answer(&query[..length], now) else { continue };

        let socket = Arc::clone(&socket);
        let mut health = health.clone();
        replies.spawn(async move {
            health.wait_for(|health| *health != Health::Hanging).await.ok();
            socket.send_to(&answer, client).await.ok();
        });
        while replies.try_join_next().is_some() {}
    }
}

/// The answer to a query with one question (RFC 1035 §4.1).
fn answer(query: &[u8], health: Health) -> Option<Vec<u8>> {
    const TYPE_A_CLASS_IN: [u8; 4] = [0, 1, 0, 1];
    // A pointer to the name in the question, type, class, time to live, length, and address.
    const RECORD: [u8; 16] = [0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 0, 0, 4, 127, 0, 0, 1];
    const NAME_ERROR: u8 = 3;
    let (header, rest) = query.split_at_checked(HEADER_BYTES)?;
    let name_bytes = rest.iter().position(|byte| *byte == 0)? + 1;
    let question = rest.get(..name_bytes + TYPE_A_CLASS_IN.len())?;
    let code = if health == Health::Denying { NAME_ERROR } else { 0 };
    let has_record = code == 0 && question.ends_with(&TYPE_A_CLASS_IN);
    let flags_and_counts = [0x85, 0x80 | code, 0, 1, 0, u8::from(has_record), 0, 0, 0, 0];
    let record: &[u8] = if has_record { &RECORD } else { &[] };
    Some([&header[..2], &flags_and_counts, question, record].concat())
}
