//! Replicas whose files no longer have what they have acknowledged.

use sagedb_types::http::{ReplicaStatus, Severity};

/// What is wrong, in a sentence, and what to do.
pub(super) type Finding = (Severity, String, String);

pub(super) fn lost_files(group: &str, replica: &ReplicaStatus) -> Option<Finding> {
    let report = replica.lost_files.as_ref()?;
    Some((
        Severity::Critical,
        format!("{} has the data of shard {group} only in memory: {report}.", replica.url),
        "Don't stop it. It writes its files again as soon as it can. If this lasts, run `sage \
         backup`, and see \"Files were deleted\" in docs/troubleshoot.md."
            .into(),
    ))
}
