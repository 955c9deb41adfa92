//! Ways around the passwords of a cluster. Each is reported once, however many servers have it.

use std::collections::BTreeSet;

use sagedb_types::http::{AccessStatus, GroupBody, Problem, Severity};
use sagedb_types::url::node_of;

/// Servers that authenticate clients but not peers, because the password was set at runtime.
pub(super) fn open_to_peers(groups: &[GroupBody]) -> Option<Problem> {
    let (group, servers) =
        find(groups, |access| access.authenticates_clients && !access.authenticates_peers)?;
    Some(Problem {
        id: "open-to-peers".into(),
        severity: Severity::Warning,
        group,
        text: format!("A client can bypass the passwords by posing as a node, at {servers}."),
        cure: "Restart all servers with the same --peer-secret-file: see \"A password without \
               TLS\" in docs/secure.md."
            .into(),
    })
}

/// Servers that lack the `--requirepass` of others.
pub(super) fn open_to_clients(groups: &[GroupBody]) -> Option<Problem> {
    find(groups, |access| access.has_requirepass)?;
    let (group, servers) = find(groups, |access| !access.authenticates_clients)?;
    Some(Problem {
        id: "open-to-clients".into(),
        severity: Severity::Warning,
        group,
        text: format!("Clients need no password at {servers}, although they do elsewhere."),
        cure: "Start all servers with the same --requirepass.".into(),
    })
}

/// The first group with a server that matches, and a phrase for all such servers.
fn find(groups: &[GroupBody], matches: fn(AccessStatus) -> bool) -> Option<(String, String)> {
    let mut first_group = None;
    let mut servers = BTreeSet::new();
    for group in groups {
        for replica in group.replicas.iter().filter(|replica| replica.access.is_some_and(matches)) {
            first_group.get_or_insert_with(|| group.name.clone());
            servers.insert(node_of(&replica.url));
        }
    }

    let first = servers.pop_first()?;
    let phrase = match servers.len() {
        0 => first.to_owned(),
        more => format!("{first} and {more} more"),
    };
    Some((first_group?, phrase))
}
