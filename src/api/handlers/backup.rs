//! `/backup` and `/restore`: streams all keys as lines of JSON, and writes such lines.

use std::sync::Arc;

use axum::body::Body;
use axum::http::{Method, StatusCode};
use axum::response::Response;
use futures::StreamExt;
use futures::stream::try_unfold;
use keyspace::collections::PageBounds;
use sagedb_base::limits::{
    PAGE_BYTES_MAX, RESTORE_TIMEOUT_DEFAULT, RESTORED_VERSION_MAX, TXN_BODY_BYTES_MAX, TXN_OPS_MAX,
};
use sagedb_migrate::backup::catalog_within;
use sagedb_protocol::backup::{
    BackupHeader, CatalogLine, GroupState, parse_line, parse_position, version_base,
};
use sagedb_protocol::command::ClientWrite;
use sagedb_protocol::settings::SettingValues;
use sagedb_types::clock::{Clock, SystemClock};
use sagedb_types::deadline::Deadline;
use sagedb_types::error::{Error, WriteOutcome};
use sagedb_types::http::{CONTENT_LINES, RestoredBody};
use sagedb_types::item::Version;
use sagedb_types::kv::consistency::Consistency;
use sagedb_types::kv::consistency::GroupIndex;
use sagedb_types::kv::scan::Span;
use sagedb_types::kv::txn::{Op, OpError, OpResult};
use sagedb_types::kv::write::{Merge, Write};

use crate::api::body;
use crate::api::handlers::search::restore_indexes;
use crate::api::query::ApiCall;
use crate::api::response::{json, no_body, plain, set_index};
use crate::api::sender::{acquire, current_login, current_user, log_change};
use crate::api::state::{Api, ask};
use crate::backend::download::{BACKUPS, BackupDownload, header_of, start};
use crate::backend::rights;

/// The bytes allowed in a line for its key and other fields.
const HEAD_BYTES_MAX: usize = 64 * 1024;

pub(crate) async fn backup(api: Arc<Api>, call: ApiCall) -> Result<Response, Error> {
    api.check_scope(call.request.headers())?;

    let span = Span::of_prefix(call.query.bound("prefix")?.as_bytes());
    let kv = api.allow(|user| rights::backup(user, &span))?;
    let permit = acquire(&BACKUPS, 1)?;

    // Settings and users are included only in an administrator's backup of all keys.
    let is_admin = current_user().is_none_or(|user| rights::admin(&user).is_ok());
    let is_whole = is_admin && span == Span::default();
    let settings = if is_whole {
        ask(call.query.deadline, |deadline| kv.read_settings(deadline)).await?.stored()
    } else {
        SettingValues::new()
    };

    let sees_indexes =
        current_user().is_none_or(|user| rights::LIST_INDEXES.on_span(&user, &span).is_ok());
    let search = api.options.search.as_ref().filter(|_| sees_indexes);
    let (groups, catalog) =
        ask(call.query.deadline, |deadline| start(&*kv, search, &span, deadline)).await?;
    let catalog = catalog_within(&catalog.text, &span)
        .map_err(|error| Error::unavailable(error.to_string()))?;

    let states = groups.iter().map(|group| &group.start.state);
    let position_of =
        |state: &GroupState| GroupIndex { group: (*state.name).into(), index: state.index };
    let at: Vec<GroupIndex> = states.map(position_of).collect();

    let body = if call.request.method() == Method::HEAD {
        no_body()
    } else {
        let users = &api.options.users;
        if is_whole {
            // Another node may just have acknowledged a change.
            users.refresh(Consistency::Linearizable, call.query.deadline.restarted()).await?;
        }
        let has_users = is_whole && users.version() > 0;
        let user_lines = if has_users { users.table().stored_lines() } else { Vec::new() };

        // The download ends without a footer if the user's rights change meanwhile.
        let revoked = users.until_changed(current_login());
        let stopping = api.options.stopping.clone();
        let mut left_out = BackupHeader::left_out_of(&span, is_admin);
        if !sees_indexes {
            left_out.push("search indexes".into());
        }
        let header = BackupHeader {
            users: user_lines,
            needs_password: users.table().restricts_clients(),
            settings,
            catalog,
            left_out,
            ..header_of(&groups)
        };
        let file = BackupDownload::new(groups, header, stopping, permit);
        Body::from_stream(try_unfold(file, BackupDownload::next).take_until(revoked))
    };

    let mut response = plain(StatusCode::OK, CONTENT_LINES, body);
    set_index(response.headers_mut(), &at);
    Ok(response)
}

/// The lines of a request.
struct RestoreRequest {
    ops: Vec<Op>,
    /// The version in the backup's header, if that is one of the lines.
    versions: Option<Version>,
    /// The search indexes of the header, or of a [`CatalogLine`]; empty if there are none.
    catalog: String,
}

impl RestoreRequest {
    fn add_catalog(&mut self, catalog: String) -> Result<(), Error> {
        if self.catalog.is_empty() {
            self.catalog = catalog;
        } else if !catalog.is_empty() {
            return Err(Error::BadRequest("more than one line has a catalog".into()));
        }
        Ok(())
    }
}

/// Parses lines of a backup into one write for each line with a key. The footer is ignored.
fn parse(
    lines: &[u8],
    merge: Merge,
    source: Option<u64>,
    max_value_bytes: usize,
) -> Result<RestoreRequest, Error> {
    let mut parsed = RestoreRequest { ops: Vec::new(), versions: None, catalog: String::new() };
    let invalid = |error: serde_json::Error| Error::InvalidJson(error.to_string());
    let mut start = 0;
    for (number, end) in memchr::memchr_iter(b'\n', lines).chain([lines.len()]).enumerate() {
        let line = lines[start..end].trim_ascii_end();
        start = end + 1;

        let is_header = line.starts_with(br#"{"format":"#);
        if is_header {
            let header = BackupHeader::parse(line).map_err(invalid)?;
            parsed.versions = Some(header.version_floor());
            parsed.add_catalog(header.catalog)?;
        } else if line.starts_with(br#"{"catalog":"#) {
            parsed.add_catalog(CatalogLine::parse(line).map_err(invalid)?.catalog)?;
        } else if !line.is_empty() && !line.starts_with(br#"{"keys":"#) {
            let (key, restored) = parse_line(line, max_value_bytes).map_err(|error| {
                let in_key = parse_position(line).map(|(key, _)| format!(", key {key:?}"));
                let in_key = in_key.unwrap_or_default();
                Error::BadRequest(format!("line {}{in_key}: {error}", number + 1))
            })?;
            let restored = Box::new(restored);
            let write = match source.filter(|_| restored.page.is_some()) {
                Some(source) => Write::RestorePage { restored, merge, source },
                None => Write::Restore { restored, merge },
            };
            parsed.ops.push(Op::write(key, write));
        }

        if parsed.ops.len() > TXN_OPS_MAX {
            return Err(Error::BadRequest(format!("more than {TXN_OPS_MAX} keys")));
        }
    }

    // All keys of a group share one log entry. A single one may be as large as any value.
    if parsed.ops.len() > 1 && lines.len() > TXN_BODY_BYTES_MAX {
        return Err(Error::ValueTooLarge { max: TXN_BODY_BYTES_MAX as u64 });
    }
    Ok(parsed)
}

/// Whether an operation restores a whole value, or the last page of one.
fn ends_key(op: &Op) -> bool {
    let Op::Write { write, .. } = op else { return true };
    write.restored().and_then(|(restored, _)| restored.page).is_none_or(PageBounds::is_last)
}

/// Adds to an error what the request has already written, if anything.
fn with_progress(restored: &RestoredBody, catalog: &str, error: Error) -> Error {
    match restored.restored {
        0 if catalog.is_empty() => error,
        0 => error.after("the search indexes were restored"),
        keys => error.after(&format!("{keys} keys were written")),
    }
}

pub(crate) async fn restore(api: Arc<Api>, call: ApiCall) -> Result<Response, Error> {
    api.check_scope(call.request.headers())?;

    let merge = call.query.merge()?;
    let is_merge = call.query.has("merge") || call.query.has("move");
    let source = call.query.number("source")?;
    let deadline = call.query.deadline;
    let _permit = acquire(&api.requests, 1)?;

    let max_value_bytes = api.options.max_value_bytes;
    // JSON may need six bytes for one byte of a text, as in `\u0000`.
    let max = 6 * PAGE_BYTES_MAX + HEAD_BYTES_MAX;
    let read = body::read(call.request.into_body(), max, &api.options.received, deadline).await?;
    let deadline =
        if deadline.is_sliding() { Deadline::sliding(RESTORE_TIMEOUT_DEFAULT) } else { deadline };

    let RestoreRequest { ops, versions, catalog } =
        parse(&read.data, merge, source, max_value_bytes)?;
    let kv = api.allow(|user| {
        // The header raises the versions of all keys, and a move replaces a shard.
        if versions.is_some() || matches!(merge, Merge::Lost(_)) {
            rights::admin(user)?;
        }
        rights::check_ops(user, &ops)
    })?;

    let mut restored = RestoredBody { ok: true, ..RestoredBody::default() };
    // A request without lines asks for the server's limit on values.
    if read.data.is_empty() {
        restored.max_value_bytes = Some(max_value_bytes as u64);
    }

    // This comes first, so that a conflict with an index of the cluster changes nothing.
    if !catalog.is_empty() {
        restore_indexes(&api, &catalog, deadline).await?;
    }

    let mut at = Vec::new();
    if !ops.is_empty() {
        let lines: Vec<_> = ops.iter().map(|op| (op.key().clone(), ends_key(op))).collect();
        let batched = ask(deadline, |deadline| kv.batch(ops, None, deadline)).await;
        let batched = batched.map_err(|error| with_progress(&restored, &catalog, error))?;
        at = batched.at;

        // Count the results. A key with several pages counts once, at its last page.
        let mut failed: Option<Error> = None;
        for (result, (key, ends_key)) in batched.results.into_iter().zip(lines) {
            match result.map(|done| done.result) {
                Ok(OpResult::Failed(error)) if error != OpError::Expired => {
                    failed = failed.or(Some(Error::BadRequest(format!("key {key:?}: {error}"))));
                }
                Ok(OpResult::Written(written)) if written.value.is_some() => {
                    restored.unfinished_keys.push(key.to_string());
                }
                Ok(_) if !ends_key => {}
                Ok(OpResult::Written(written)) if written.existed => {
                    restored.kept += 1;
                    restored.kept_keys.push(key.to_string());
                }
                Ok(OpResult::Failed(_)) => {
                    restored.expired += 1;
                    restored.expired_keys.push(key.to_string());
                }
                Ok(_) => restored.restored += 1,
                // An unknown outcome of one key makes the whole outcome unknown.
                Err(error) if error.outcome() == WriteOutcome::Unknown => failed = Some(error),
                Err(error) => failed = failed.or(Some(error)),
            }
        }
        if let Some(error) = failed {
            return Err(with_progress(&restored, &catalog, error));
        }
    }

    // This comes last, because it would raise the versions of the restored keys, too.
    let floor = match versions {
        Some(floor) if !is_merge => version_base(SystemClock.now_ms(), floor),
        floor => floor.unwrap_or_default(),
    };
    if floor > 0 {
        let raise = ClientWrite::RaiseVersions(floor.min(RESTORED_VERSION_MAX));
        log_change("many keys", &raise);
        let raised = ask(deadline, |deadline| kv.write_all(raise, deadline)).await;
        raised.map_err(|error| with_progress(&restored, &catalog, error))?;
    }

    let mut response = json(StatusCode::OK, &restored);
    set_index(response.headers_mut(), &at);
    Ok(response)
}
