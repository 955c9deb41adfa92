//! A port that a server listens on, with its TLS.

use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use anyhow::Context;
use rustix::process::geteuid;
use tokio::net::TcpListener;

use crate::rpc::Dialer;
use crate::server::{ServerOptions, open_files};
use crate::tls::Tls;

/// The length of the accept queue: enough for all clients at once. Linux caps it at
/// `net.core.somaxconn`. A client that finds it full retries after a second.
pub(super) const ACCEPT_QUEUE_MAX: i32 = 16 * 1024;

/// A port on which nothing is served yet.
pub(super) struct BoundPort {
    pub(super) socket: TcpListener,
    /// If it is set, the port refuses connections without TLS.
    pub(super) tls: Option<Tls>,
    /// Whether requests must name an IP address or `localhost`.
    pub(super) is_local: bool,
}

impl BoundPort {
    /// Listens on a port, with as many open files as the system allows.
    pub(super) async fn bind(options: &ServerOptions) -> anyhow::Result<Self> {
        open_files::raise_limit();
        let tls = options.tls.as_ref().map(Tls::load).transpose()?;
        let secrets = options.tls.iter().map(|files| &files.key).chain(&options.users);
        secrets.for_each(|path| warn_of_exposure(path));
        let is_local = options.users.is_none() && tls.is_none() && !options.any_host;
        let socket = listen(SocketAddr::new(options.listen, options.port)).await?;
        Ok(Self { socket, tls, is_local })
    }

    /// Listens on another port of the same address, with the same TLS.
    pub(super) async fn sibling(&self, port: u16) -> anyhow::Result<Self> {
        let socket = listen(SocketAddr::new(self.socket.local_addr()?.ip(), port)).await?;
        Ok(Self { socket, tls: self.tls.clone(), is_local: self.is_local })
    }

    /// The connections to other processes.
    pub(super) fn dialer(&self, proxy: Option<&str>) -> Dialer {
        match &self.tls {
            Some(tls) => Dialer::secure(proxy, tls.client()),
            None => Dialer::new(proxy),
        }
    }
}

async fn listen(address: SocketAddr) -> anyhow::Result<TcpListener> {
    let socket = TcpListener::bind(address).await;
    let socket =
        socket.with_context(|| format!("can't listen on {address}; is the port in use?"))?;
    // This replaces tokio's backlog of 128.
    rustix::net::listen(&socket, ACCEPT_QUEUE_MAX)?;
    Ok(socket)
}

/// Warns if other users of this machine can read or change a file with secrets.
fn warn_of_exposure(path: &Path) {
    let Ok(file) = fs::metadata(path) else { return };
    // The server may read a file of another owner through its group.
    let is_own = file.uid() == geteuid().as_raw();
    let (others, who) = if is_own { (0o077, "go") } else { (0o007, "o") };
    if file.mode() & others != 0 {
        let path = path.display();
        tracing::warn!("other users can read or change {path}; run `chmod {who}= {path}`");
    }
}
