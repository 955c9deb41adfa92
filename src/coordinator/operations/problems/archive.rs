//! The problems of the archive.

use sagedb_types::http::{ARCHIVE_ENDS, ARCHIVE_PREDATES_RING, GroupBody, Problem, Role, Severity};
use sagedb_types::units::show_duration;
use sagedb_types::url::node_of;

use crate::coordinator::operations::problems::{Finding, has_archive};

/// The greatest age of the newest restore point that is normal, in milliseconds.
const ARCHIVE_AGE_MS_MAX: u64 = 60_000;

/// An archive that is stale or failing, or that some replicas of a group lack.
pub(super) fn failure(group: &GroupBody, all: &[GroupBody]) -> Option<Finding> {
    let name = &group.name;
    let is_expected = has_archive(all);
    let lacking = group.replicas.iter().filter(|replica| is_expected && replica.archive.is_none());
    if let Some(replica) = lacking.max_by_key(|replica| replica.role == Role::Leader) {
        let node = node_of(&replica.url);
        let (severity, text) = if replica.role == Role::Leader {
            (Severity::Critical, format!("Shard {name} is not archived, because {node} leads it."))
        } else {
            (Severity::Warning, format!("Shard {name} is not archived while {node} leads it."))
        };
        return Some((severity, text, "Start all nodes with the same --archive.".into()));
    }

    let age_ms = group.archive()?.age_ms;
    // The leader's error takes precedence.
    let errors = group.replicas.iter().filter_map(|replica| {
        let error = replica.archive.as_ref()?.error.as_ref()?;
        Some((replica.role == Role::Leader, format!(" at {}: {error}", node_of(&replica.url))))
    });
    let error = errors.max().map(|(_, error)| error);

    if let Some(unavailable) = unavailable_cause(group, all) {
        let text =
            format!("There are no new restore points while shard {unavailable} is unavailable.");
        let cure = "Repair that shard. The others still archive their writes.".into();
        return (age_ms > ARCHIVE_AGE_MS_MAX).then_some((Severity::Critical, text, cure));
    }

    let (severity, text) = if age_ms > ARCHIVE_AGE_MS_MAX {
        let age = show_duration(age_ms);
        let error = error.unwrap_or_default();
        (
            Severity::Critical,
            format!("Shard {name} has confirmed no restore point for {age}{error}."),
        )
    } else {
        (Severity::Warning, format!("Archiving shard {name} fails{}.", error?))
    };

    let cure = "All nodes need the same bucket or shared directory, the same key, and access to it. \
                A new snapshot replaces lost objects. See \"Continuous backup\" in docs/backup.md.";
    Some((severity, text, cure.into()))
}

/// The unavailable group that explains all errors of a group's archive, if there is one.
///
/// A restore point needs all groups. So the home group's leader reads them all back, and reports
/// for example `red: the archive has nothing after 09:30`.
fn unavailable_cause<'a>(group: &GroupBody, all: &'a [GroupBody]) -> Option<&'a str> {
    let unavailable = || all.iter().filter(|group| group.unavailable).map(|group| &*group.name);
    let is_explained = |error: &String| {
        let ends_early = |name| error.starts_with(&format!("{name}: {ARCHIVE_ENDS}"));
        error == ARCHIVE_PREDATES_RING || unavailable().any(ends_early)
    };

    let mut errors =
        group.replicas.iter().filter_map(|replica| replica.archive.as_ref()?.error.as_ref());
    unavailable().next().filter(|_| errors.all(is_explained))
}

/// A cluster without keys whose archive has another cluster, which may be its predecessor.
pub(super) fn other_cluster(groups: &[GroupBody]) -> Option<Problem> {
    let replicas = || groups.iter().flat_map(|group| &group.replicas);
    if groups.iter().any(|group| group.unavailable) || replicas().any(|replica| replica.keys > 0) {
        return None;
    }

    let others = replicas().filter_map(|replica| Some(&replica.archive.as_ref()?.other_clusters));
    let others = others.max_by_key(|others| others.len())?;
    let (found, id) = match others[..] {
        [] => return None,
        [other] => (format!("cluster {other}"), other.to_string()),
        _ => (format!("{} other clusters", others.len()), "ID".into()),
    };

    Some(Problem {
        id: "other-cluster".into(),
        severity: Severity::Warning,
        group: groups.first()?.name.clone(),
        text: format!("This cluster has no keys, but its archive has {found}."),
        cure: format!(
            "If these machines have lost their data, run `sage restore ARCHIVE/{id}`, with the \
             value of --archive for ARCHIVE. `sage archive status ARCHIVE` lists the ids, and how \
             new each cluster's data is. Otherwise, this warning ends with the first key."
        ),
    })
}
