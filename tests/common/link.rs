//! A relay between processes, whose connections can be slow, far or narrow, or break.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::task::AbortOnDropHandle;

use super::node::url_of;

/// Pieces of at least this many bytes are delayed on a slow link, smaller ones are not.
const LARGE: usize = 16 * 1024;

/// What a link is like. It can change while connections are open.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Conditions {
    /// In bytes per second and direction.
    limit: Option<u32>,
    /// A new connection takes two round trips first, as with TLS.
    pub(crate) round_trip: Duration,
    /// A longer piece for the server never arrives, and so nothing after it does.
    pub(crate) mtu: Option<usize>,
}

/// A relay to a server. Dropping it cuts all connections.
#[derive(Debug)]
pub(crate) struct Link {
    pub(crate) url: String,
    pub(crate) conditions: Arc<Mutex<Conditions>>,
    /// The bytes that it has carried, in both directions.
    pub(crate) bytes: Arc<AtomicUsize>,
    breaks: mpsc::Sender<()>,
    _task: AbortOnDropHandle<()>,
}

impl Link {
    /// Relays connections from one local port to another, with a limit in bytes per second
    /// and direction.
    pub(crate) async fn open(from: u16, to: u16, limit: Option<u32>) -> Self {
        let listener = TcpListener::bind(("127.0.0.1", from)).await.expect("the port is free");
        let (breaks, broken) = mpsc::channel(1);
        let conditions = Arc::new(Mutex::new(Conditions { limit, ..Conditions::default() }));
        let bytes = Arc::default();
        let relaying = relay(listener, to, Arc::clone(&conditions), Arc::clone(&bytes), broken);
        let task = AbortOnDropHandle::new(tokio::spawn(relaying));
        Self { url: url_of(from), conditions, bytes, breaks, _task: task }
    }

    /// Breaks all connections. New ones can be opened at once.
    pub(crate) async fn break_connections(&self) {
        self.breaks.send(()).await.expect("the relay runs");
    }
}

async fn relay(
    listener: TcpListener,
    to: u16,
    conditions: Arc<Mutex<Conditions>>,
    carried: Arc<AtomicUsize>,
    mut broken: mpsc::Receiver<()>,
) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => {
                let (client, _) = accepted.expect("the listener works");
                let conditions = Arc::clone(&conditions);
                let carried = Arc::clone(&carried);
                connections.spawn(async move {
                    let now = || *conditions.lock();
                    sleep(now().round_trip * 2).await;
                    let server = TcpStream::connect(("127.0.0.1", to)).await?;
                    let (requests, to_client) = client.into_split();
                    let (responses, to_server) = server.into_split();
                    let there = carry(requests, to_server, &carried, now);
                    let without_mtu = || Conditions { mtu: None, ..now() };
                    let back = carry(responses, to_client, &carried, without_mtu);
                    tokio::try_join!(there, back).map(drop)
                });
            }
            Some(()) = broken.recv() => connections.abort_all(),
        }
    }
}

async fn carry(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    carried: &AtomicUsize,
    conditions: impl Fn() -> Conditions,
) -> io::Result<()> {
    let (sender, mut in_flight) = mpsc::channel(16);
    let sending = async move {
        let mut piece = vec![0; 4 * LARGE];
        while let bytes @ 1.. = from.read(&mut piece).await? {
            let Conditions { limit, round_trip, mtu } = conditions();
            if mtu.is_some_and(|mtu| bytes > mtu) {
                return std::future::pending().await;
            }
            drop(sender.send((Instant::now() + round_trip / 2, piece[..bytes].to_vec())).await);
            if let Some(limit) = limit.filter(|_| bytes >= LARGE) {
                let bytes = u32::try_from(bytes).expect("a piece is small");
                sleep(Duration::from_secs(1) * bytes / limit).await;
            }
        }
        Ok(())
    };
    let arriving = async {
        while let Some((due, piece)) = in_flight.recv().await {
            if due > Instant::now() {
                sleep_until(due).await;
            }
            carried.fetch_add(piece.len(), Relaxed);
            to.write_all(&piece).await?;
        }
        to.shutdown().await
    };
    tokio::try_join!(sending, arriving).map(drop)
}
