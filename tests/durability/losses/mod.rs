//! Accidents that must lose nothing under default settings.

mod dead_nodes;
mod deleted_files;
mod recoveries;
mod rollbacks;

use crate::common::group::Group;

/// Writes the keys `PREFIX-0` to `PREFIX-19` through a replica.
async fn write_keys(group: &Group, at: usize, prefix: &str) {
    for number in 0..20 {
        group.http.put(group.url(at), &format!("{prefix}-{number}"), "kept").await.expect(200);
    }
}

async fn assert_keys(group: &Group, at: usize, prefix: &str) {
    for number in 0..20 {
        group.http.get(group.url(at), &format!("{prefix}-{number}")).await.expect(200);
    }
}
