//! The parts that the replies of several commands share.

use keyspace::redis::reply::Reply;

pub(crate) fn status(text: &'static str) -> Reply {
    Reply::Status(text.into())
}

pub(crate) fn map(entries: Vec<(&'static str, Reply)>) -> Reply {
    Reply::Map(entries.into_iter().map(|(name, value)| (status(name), value)).collect())
}

/// The reply to a search or an aggregation in RESP3.
pub(crate) fn resp3_results(total: Reply, rows: Vec<Reply>) -> Reply {
    map(vec![
        ("attributes", Reply::Array(Vec::new())),
        ("format", status("STRING")),
        ("results", Reply::Array(rows)),
        ("total_results", total),
        ("warning", Reply::Array(Vec::new())),
    ])
}
