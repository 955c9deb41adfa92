//! All that differs for valkey-glide. The client expects Valkey's modules, and not Redis's:
//!
//! | | Redis | Valkey |
//! |---|---|---|
//! | replies of searches in RESP3 | maps | the arrays of RESP2 |
//! | `JSON.TYPE` and `JSON.NUMINCRBY` in RESP3 | arrays of their own | as in RESP2 |
//! | default dialect | 1 | 2 |
//! | order of `KNN` without `SORTBY` | by the score of the filter | by distance |
//!
//! The client's node translates commands and replies, so shards know nothing of this. Searches in
//! transactions and scripts are not translated; the client has no methods for them.

use std::mem;

use bytes::Bytes;
use keyspace::redis::reply::{Reply, show_double};
use sagedb_protocol::redis::Invocation;

/// Whether `CLIENT SETINFO LIB-NAME` has named the client, such as `GlidePy` or `GlideJava`.
pub(super) fn is_glide(library: &[u8]) -> bool {
    library.starts_with(b"Glide")
}

/// Adds Valkey's defaults to an `FT.*` command. The client's own options follow, and override them.
pub(super) fn with_defaults(name: &str, args: &[Bytes]) -> Vec<Bytes> {
    let ("ft.search" | "ft.aggregate", [command, index, query, options @ ..]) = (name, args) else {
        return args.to_vec();
    };

    let mut translated = vec![command.clone(), index.clone(), query.clone()];
    translated.extend(["DIALECT", "2"].map(Bytes::from));
    if name == "ft.search" && has_knn(query) {
        // This scorer ignores the filter, and ties go by distance.
        translated.extend(["SCORER", "DOCSCORE"].map(Bytes::from));
    }
    translated.extend_from_slice(options);
    translated
}

/// Whether a query has `=>[`, which only begins `KNN`. That clause has the query's last bracket.
fn has_knn(query: &[u8]) -> bool {
    let Some(bracket) = query.iter().rposition(|byte| *byte == b'[') else { return false };
    query[..bracket].trim_ascii_end().ends_with(b"=>")
}

/// Gives the reply of a `JSON.*` command its form in RESP2, if it has two.
pub(super) fn choose_json_form(call: &Invocation, reply: &mut Reply) {
    let is_json = call.args.command().is_some_and(|command| command.name.starts_with("json."));
    if is_json && let Reply::ByProtocol(forms) = reply {
        *reply = mem::take(forms).into_iter().next().unwrap_or(Reply::Nil);
    }
}

/// Replaces the maps, sets and doubles of a search's reply with their forms in RESP2.
pub(super) fn flatten(reply: Reply) -> Reply {
    match reply {
        Reply::Array(items) | Reply::Set(items) => {
            Reply::Array(items.into_iter().map(flatten).collect())
        }
        Reply::Map(pairs) => {
            let items = pairs.into_iter().flat_map(|(name, value)| [name, flatten(value)]);
            Reply::Array(items.collect())
        }
        Reply::Double(number) => Reply::bulk(show_double(number)),
        other => other,
    }
}
