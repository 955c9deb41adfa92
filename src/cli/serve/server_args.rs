//! The arguments that replicas and coordinators have in common.

use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::ensure;
use clap::{Args, value_parser};
use sagedb_base::tls::TlsFiles;
use sagedb_types::ring::colocation::{ColocationRule, RULES_MAX};
use sagedb_types::units::{parse_bytes, parse_duration};

use crate::cli::args::{self, THREADS_MAX};
use crate::cli::serve::access_args::AccessArgs;
use crate::server::{AccessOptions, AdvertisingOptions, ServerOptions};

/// Which requests a server logs.
#[derive(Args, Debug)]
pub(crate) struct SlowRequestArgs {
    /// Log requests that take at least this long; 0s for none
    #[arg(long, env = "SAGE_SLOW_REQUEST", value_name = "TIME", default_value = "500ms", value_parser = parse_duration)]
    pub(crate) slow_request: Duration,
}

/// How a server presents itself to Sentinel clients.
#[derive(Args, Debug)]
pub(crate) struct DiscoveryArgs {
    /// Open a port for Sentinel clients, such as 26379. In `sage dev`, the other nodes have the
    /// next ports
    #[arg(long, env = "SAGE_SENTINEL_PORT", value_name = "PORT", value_parser = value_parser!(u16).range(1..))]
    pub(crate) sentinel_port: Option<u16>,
    /// The master names that Sentinel clients use. A node lists another name, and publishes its
    /// events, only after a client has asked that node for it
    #[arg(long, env = "SAGE_SENTINEL_NAMES", value_name = "NAME,NAME", value_delimiter = ',', default_value = "mymaster", value_parser = args::name)]
    sentinel_names: Vec<String>,
}

impl DiscoveryArgs {
    pub(crate) fn options(&self) -> AdvertisingOptions {
        let master_names = self.sentinel_names.clone();
        AdvertisingOptions {
            master_names,
            sentinel_port: self.sentinel_port,
            ..AdvertisingOptions::default()
        }
    }
}

/// How nodes spread keys and clients over their shards.
#[derive(Args, Debug)]
pub(crate) struct ShardingArgs {
    /// The colocation rules of a new ring, such as `bull:*:`, the same for all nodes. See `sage
    /// ring colocate`
    #[arg(long, env = "SAGE_COLOCATE", value_name = "RULE,RULE", value_delimiter = ',')]
    pub(crate) colocate: Vec<ColocationRule>,
    /// Give each replica a port for Redis Cluster clients, from this one upwards. These clients
    /// can't use the main port. Use it on all nodes
    #[arg(long, env = "SAGE_REDIS_CLUSTER_PORT", value_name = "PORT", value_parser = value_parser!(u16).range(1..))]
    redis_cluster_port: Option<u16>,
    /// Say `role:slave` on the main port of all nodes but the primary, for clients that look for
    /// replicas. Their reads after `READONLY` may then be stale. All nodes still accept writes
    #[arg(long, env = "SAGE_REDIS_REPLICA_ROLE")]
    redis_replica_role: bool,
}

impl ShardingArgs {
    /// The first cluster port, after a check of the flags for this many replicas.
    pub(crate) fn first_port(&self, replicas: u32) -> anyhow::Result<Option<u16>> {
        ensure!(self.colocate.len() <= RULES_MAX, "--colocate has more than {RULES_MAX} rules");
        if let Some(port) = self.redis_cluster_port {
            let fits = replicas <= u32::from(u16::MAX - port) + 1;
            ensure!(fits, "--redis-cluster-port {port} is too high for {replicas} replicas");
        }
        Ok(self.redis_cluster_port)
    }

    pub(crate) fn advertising(&self, args: &DiscoveryArgs) -> AdvertisingOptions {
        AdvertisingOptions { reports_replicas: self.redis_replica_role, ..args.options() }
    }
}

/// What replicas and coordinators have in common.
#[derive(Args, Debug)]
pub(crate) struct ServerArgs {
    /// The address to listen on; `::` for all IPv4 and IPv6 addresses. By default 127.0.0.1. A
    /// node with --join uses its IP address there, or `::` if it has a name there
    #[arg(long, env = "SAGE_LISTEN", value_name = "ADDR")]
    pub(crate) listen: Option<IpAddr>,
    /// Connect to other servers through this HTTP proxy, even on the same machine
    #[arg(long, env = "SAGE_PROXY", value_name = "URL")]
    pub(crate) proxy: Option<String>,
    /// The largest string, element or message. By default a sixteenth of --max-memory, from 8 to 64
    /// MiB; 8 MiB for a coordinator
    #[arg(long, env = "SAGE_MAX_VALUE_SIZE", value_name = "SIZE", value_parser = parse_bytes)]
    pub(crate) max_value_size: Option<u64>,
    /// The number of worker threads. By default half the number of CPUs, but at least one
    #[arg(long, env = "SAGE_THREADS", value_name = "N", value_parser = value_parser!(u16).range(1..=THREADS_MAX))]
    pub(crate) threads: Option<u16>,
    /// The certificate of this server, in PEM. With it, the server and its peers speak only https
    #[arg(long, env = "SAGE_TLS_CERT", value_name = "FILE", requires_all = ["tls_key", "tls_ca"])]
    tls_cert: Option<PathBuf>,
    /// The private key of the certificate, in PEM
    #[arg(long, env = "SAGE_TLS_KEY", value_name = "FILE", requires = "tls_cert")]
    tls_key: Option<PathBuf>,
    /// The authority that signed the certificates of all servers, in PEM. Without --tls-cert, it
    /// has no effect
    #[arg(long, env = "SAGE_TLS_CA", value_name = "FILE")]
    tls_ca: Option<PathBuf>,
    /// Another certificate for clients, such as one of a public authority, in PEM. Peers still get
    /// --tls-cert, and so do clients that ask for a DNS name which only --tls-cert has
    #[arg(long, env = "SAGE_TLS_PUBLIC_CERT", value_name = "FILE", requires_all = ["tls_cert", "tls_public_key"])]
    tls_public_cert: Option<PathBuf>,
    /// The private key of that certificate, in PEM
    #[arg(long, env = "SAGE_TLS_PUBLIC_KEY", value_name = "FILE", requires = "tls_public_cert")]
    tls_public_key: Option<PathBuf>,
    #[command(flatten)]
    access: AccessArgs,
    /// The zone of this machine, such as a data centre. Stale reads prefer replicas in the
    /// same zone, and `sage member` warns if a zone has most of a shard
    #[arg(long, env = "SAGE_ZONE", value_name = "NAME", value_parser = args::name)]
    pub(crate) zone: Option<String>,
    /// Serve a network without a password, so that everybody on it can read and write. The server
    /// may then listen on other addresses than 127.0.0.1, and answers to other names than localhost
    #[arg(long)]
    insecure: bool,
    #[command(flatten)]
    pub(crate) slow: SlowRequestArgs,
}

impl ServerArgs {
    /// The settings of a server that connects to servers at these URLs, or has one of them. It
    /// serves nothing yet.
    pub(crate) fn options(
        &self,
        port: u16,
        urls: &[&String],
        max_memory: Option<u64>,
    ) -> anyhow::Result<ServerOptions> {
        Ok(ServerOptions {
            port,
            listen: self.listen(),
            proxy: args::proxy(self.proxy.as_deref())?,
            tls: self.tls(urls)?,
            access: self.access()?,
            any_host: self.insecure,
            max_value_bytes: args::max_value_bytes(self.max_value_size, max_memory)?,
            ..ServerOptions::default()
        })
    }

    fn listen(&self) -> IpAddr {
        self.listen.unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST))
    }

    pub(super) fn listens_on_network(&self) -> bool {
        !self.listen().to_canonical().is_loopback()
    }

    /// Whether the flags protect the server with a password, or say that it needs none.
    pub(super) fn may_serve_network(&self) -> anyhow::Result<bool> {
        Ok(self.insecure || self.access.options()?.requires_password())
    }

    /// The files for TLS, if it is used. The URLs of all servers must fit.
    fn tls(&self, urls: &[&String]) -> anyhow::Result<Option<TlsFiles>> {
        let files = [&self.tls_cert, &self.tls_key, &self.tls_ca].map(Option::clone);
        let [Some(cert), Some(key), Some(authority)] = files else {
            let secure = urls.iter().find(|url| url.starts_with("https:"));
            ensure!(secure.is_none(), "{} needs --tls-cert", secure.map_or("", |url| url));
            if self.tls_ca.is_some() {
                tracing::warn!("--tls-ca has no effect without --tls-cert; this server has no TLS");
            }
            return Ok(None);
        };

        let plain = urls.iter().find(|url| url.starts_with("http:"));
        ensure!(plain.is_none(), "with --tls-cert, {} must be https", plain.map_or("", |url| url));
        let public = self.tls_public_cert.clone().zip(self.tls_public_key.clone());
        Ok(Some(TlsFiles { cert, key, authority, public }))
    }

    /// The credentials. Only this machine may reach a server without a password.
    pub(super) fn access(&self) -> anyhow::Result<AccessOptions> {
        ensure!(
            self.may_serve_network()? || !self.listens_on_network(),
            "--listen {} lets everybody on the network read and write; use --requirepass or \
             --users, or --insecure if the network is safe",
            self.listen()
        );
        self.access.options()
    }

    /// Checks that a server with peers in other processes can tell those from its clients.
    pub(crate) fn check_peer_access(&self) -> anyhow::Result<()> {
        let access = self.access.options()?;
        ensure!(
            !access.requires_password() || access.peer_secret.is_some() || self.tls_cert.is_some(),
            "a client could bypass the password by posing as a node; give all servers the same \
             --peer-secret-file (make one with `openssl rand -hex 32`), or use --tls-cert"
        );
        Ok(())
    }

    /// How the URLs of all servers begin.
    pub(crate) fn scheme(&self) -> &'static str {
        if self.tls_cert.is_some() { "https://" } else { "http://" }
    }

    /// The URL of a server with these arguments, unless `--advertise` says otherwise.
    pub(crate) fn url(&self, port: u16) -> String {
        let scheme = self.scheme();
        match self.listen() {
            address if address.is_unspecified() => format!("{scheme}127.0.0.1:{port}"),
            IpAddr::V4(address) => format!("{scheme}{address}:{port}"),
            IpAddr::V6(address) => format!("{scheme}[{address}]:{port}"),
        }
    }
}
