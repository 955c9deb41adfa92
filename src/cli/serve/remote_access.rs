//! What a replica needs before other machines can use it.
//!
//! The defaults are for one machine, and leaving them takes up to four flags. As soon as one flag
//! shows that other machines take part, a single message names all that are still missing. For
//! example, `sage shard --listen 0.0.0.0` also needs `--advertise`, and a password or `--insecure`.

use std::path::Path;

use anyhow::bail;
use sagedb_types::url::{is_remote, node_of};

use crate::cli::serve::server_args::ServerArgs;
use crate::server::ReplicaOptions;
use crate::store::datadir;

const LISTEN: &str = "--listen 0.0.0.0, or an address of this machine";
const ACCESS: &str = "--requirepass or --users, each with --peer-secret-file or TLS (or --insecure \
                      if the network is safe, which lets everybody on it read and write)";

/// Checks the flags of a replica that other servers connect to. `data` is its own directory.
///
/// A replica that can start only gets a warning, because a proxy or a container's port mapping may
/// make it reachable.
///
/// # Errors
/// If it would listen on a network without protection.
pub(super) fn check(
    server: &ServerArgs,
    port: u16,
    replica: &ReplicaOptions,
    data: &Path,
) -> anyhow::Result<()> {
    let listens = server.listens_on_network();
    let advertises = is_remote(&replica.url);
    let has_remote_peers = replica.peers.iter().any(|url| is_remote(url));
    if !listens && !advertises && !has_remote_peers {
        return Ok(());
    }

    let may_serve = server.may_serve_network()?;
    let mut missing = Vec::new();
    if !listens && (server.listen.is_none() || !advertises) {
        missing.push(LISTEN.to_owned());
    }
    if !advertises {
        let scheme = server.scheme();
        missing
            .push(format!("--advertise {scheme}HOST:{port}, with the name that they use for it"));
    }
    if !may_serve {
        missing.push(ACCESS.to_owned());
    }
    if missing.is_empty() {
        return Ok(());
    }

    // Reading the data takes long, so spare the servers that may be running well with these flags.
    let must_move = if may_serve && advertises {
        false
    } else if may_serve && listens && replica.peers.is_empty() {
        // A lone replica records its loopback URL as soon as it starts.
        true
    } else {
        records_another_url(data, &replica.url)
    };
    if must_move && !replica.moved {
        missing.push(format!(
            "--moved, because {} then has the data of another URL (only if this data is no copy, and \
             will never start at its old URL again: otherwise acknowledged writes can be lost)",
            data.display()
        ));
    }

    let message =
        format!("to serve other machines, this server also needs: {}", missing.join("; "));
    if listens && !may_serve {
        bail!(message);
    }
    tracing::warn!("{message}");
    Ok(())
}

/// Whether the data belongs to another URL than the one that other machines will use. If the data
/// can't be read, opening it reports the reason later.
fn records_another_url(data: &Path, url: &str) -> bool {
    let Ok(report) = datadir::check::check(data) else { return false };
    let is_member = report.members.iter().any(|member| node_of(member) == node_of(url));
    let keeps_its_url = is_member && is_remote(url);
    !report.members.is_empty() && !keeps_its_url
}
