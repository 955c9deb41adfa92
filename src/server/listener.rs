//! A port that a server listens on, with its TLS.

use std::fs;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use anyhow::Context;
use rustix::net::sockopt::set_ipv6_v6only;
use rustix::process::geteuid;
use sagedb_base::tls::{Tls, TlsFiles};
use sagedb_rpc::{Dialer, PeerSecret};
use sagedb_types::url::host_and_port;
use tokio::net::{TcpListener, TcpSocket};

use crate::server::ServerOptions;
use crate::server::connections::{ConnectionLimiter, open_files};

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
    pub(super) fn bind(options: &ServerOptions) -> anyhow::Result<Self> {
        open_files::raise_limit();
        if let Some(max) = options.clients_max {
            ConnectionLimiter::limit_process(max);
        }

        let hosts = options.replicas.iter().map(|replica| host_and_port(&replica.url).0.to_owned());
        let tls =
            options.tls.as_ref().map(|files| Tls::load(files, hosts.collect())).transpose()?;
        let secrets = options.tls.iter().flat_map(TlsFiles::keys).chain(options.access.files());
        for path in secrets {
            warn_of_exposure(path);
        }

        let is_local = !options.access.requires_password() && tls.is_none() && !options.any_host;
        let socket = listen(SocketAddr::new(options.listen, options.port))?;
        Ok(Self { socket, tls, is_local })
    }

    /// Listens on another port of the same address, with the same TLS.
    pub(super) fn sibling(&self, port: u16) -> anyhow::Result<Self> {
        let socket = listen(SocketAddr::new(self.socket.local_addr()?.ip(), port))?;
        Ok(Self { socket, tls: self.tls.clone(), is_local: self.is_local })
    }

    /// The connections to other processes.
    pub(super) fn dialer(&self, proxy: Option<&str>, secret: Option<PeerSecret>) -> Dialer {
        Dialer::secure(proxy, self.tls.as_ref().map(Tls::client), secret)
    }
}

fn listen(address: SocketAddr) -> anyhow::Result<TcpListener> {
    let listener = match try_listen(address) {
        // The machine may have no IPv6.
        Err(error)
            if address.ip() == Ipv6Addr::UNSPECIFIED
                && error.kind() != io::ErrorKind::AddrInUse =>
        {
            tracing::info!(%error, "listening only on IPv4");
            try_listen((Ipv4Addr::UNSPECIFIED, address.port()).into())
        }
        listener => listener,
    };
    listener.with_context(|| format!("can't listen on {address}; is the port in use?"))
}

fn try_listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    if address.is_ipv6() {
        // The default depends on `net.ipv6.bindv6only`.
        set_ipv6_v6only(&socket, false)?;
    }
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(ACCEPT_QUEUE_MAX.cast_unsigned())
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
