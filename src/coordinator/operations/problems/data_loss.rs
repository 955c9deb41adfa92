//! Replicas whose files no longer have what they have acknowledged.

use sagedb_types::http::{GroupBody, ReplicaStatus, Severity};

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

/// A replica that has started with an older copy of its data, as a leader has noticed.
pub(super) fn rolled_back(group: &GroupBody, replica: &ReplicaStatus) -> Option<Finding> {
    let mut members = group.replicas.iter().flat_map(|witness| &witness.members);
    members.find(|member| member.node == replica.node && member.rolled_back)?;
    Some((
        Severity::Warning,
        format!(
            "{} has lost entries of shard {} that it had acknowledged. Its leader sends them again.",
            replica.url, group.name
        ),
        "It catches up by itself. If its disk or VM was restored from a copy, use an empty data \
         directory next time. If not, check whether its disk ignores syncs. This warning ends after \
         ten minutes."
            .into(),
    ))
}

/// A replica that has committed entries which its leader lacks.
pub(super) fn contradicted(group: &str, replica: &ReplicaStatus) -> Option<Finding> {
    let index = replica.contradicted?;
    Some((
        Severity::Critical,
        format!(
            "Shard {group} has lost acknowledged writes. {} still has them, up to log index \
             {index}, and follows no leader.",
            replica.url
        ),
        "Keep its data directory, and see \"A replica was rolled back\" in docs/troubleshoot.md."
            .into(),
    ))
}
