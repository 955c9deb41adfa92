//! Commands that concern many keys: `SCAN`, `KEYS`, `DBSIZE`, `FLUSHDB` and their like.

use std::collections::{HashMap, VecDeque};

use bytes::Bytes;

use crate::api::Kv;
use crate::resp::command::Call;
use crate::resp::commands::keys::type_of;
use crate::resp::draft::KeyPattern;
use crate::resp::fault::Fault;
use crate::resp::glob::Steps;
use crate::resp::names;
use crate::resp::reply::Reply;
use crate::resp::run::join;
use crate::resp::session::Session;
use crate::types::command::ClientWrite;
use crate::types::deadline::Deadline;
use crate::types::elements::Part;
use crate::types::error::Error;
use crate::types::hash::Token;
use crate::types::host;
use crate::types::item::Item;
use crate::types::key::Key;
use crate::types::limits::{REQUEST_TIMEOUT_DEFAULT, REQUEST_TIMEOUT_MAX, SCAN_LIMIT_MAX};
use crate::types::scan::{Found, Want};
use crate::types::txn::Op;
use crate::users::Right;

/// The most cursors of `SCAN` that a process remembers.
const CURSORS_MAX: usize = 16 * 1024;
/// The numbers that every client can hold, also in a JSON number.
const CURSOR_MASK: u64 = (1 << 53) - 1;
/// `RANDOMKEY` chooses among this many keys.
const RANDOM_KEYS: u32 = 1000;

/// The positions of unfinished scans. Clients of Redis accept only a number as a cursor, and a
/// position is a key.
#[derive(Debug, Default)]
pub(in crate::resp) struct Cursors {
    last_keys: HashMap<u64, Key>,
    oldest: VecDeque<u64>,
}

impl Cursors {
    /// A cursor for the keys after `last`.
    fn remember(&mut self, last: Key) -> u64 {
        // The same position has the same cursor, so that few suffice for many clients.
        let cursor = (Token::of_key(&last).0 & CURSOR_MASK).max(1);
        if self.last_keys.insert(cursor, last).is_some() {
            self.oldest.retain(|other| *other != cursor);
        }
        self.oldest.push_back(cursor);
        if self.oldest.len() > CURSORS_MAX
            && let Some(oldest) = self.oldest.pop_front()
        {
            self.last_keys.remove(&oldest);
        }
        cursor
    }
}

impl<K: Kv> Session<K> {
    /// `RANDOMKEY`
    pub(super) async fn random_key(&self) -> Result<Reply, Fault> {
        let (keys, _) =
            self.runner().page(names::spans(self.database, b""), None, RANDOM_KEYS).await?;
        let chosen = usize::try_from(host::random()).unwrap_or(0) % keys.len().max(1);
        Ok(keys.get(chosen).map_or(Reply::Nil, |key| Reply::Bulk(names::name(key).1)))
    }

    /// `SCAN cursor [MATCH pattern] [COUNT count] [TYPE type]`
    pub(super) async fn scan(&self, call: &Call<'_>) -> Result<Reply, Fault> {
        let cursor = std::str::from_utf8(call.word(1)?).ok().and_then(|text| text.parse().ok());
        let cursor: u64 = cursor.ok_or_else(|| Fault::error("invalid cursor"))?;
        let (mut pattern, mut count, mut kind, mut at) = (Bytes::from("*"), 10, None, 2);
        while at < call.words.len() {
            match () {
                () if call.is(at, "match") => pattern = call.word(at + 1)?.clone(),
                () if call.is(at, "type") => kind = Some(call.word(at + 1)?),
                () if call.is(at, "count") => {
                    count = call.integer(at + 1)?;
                    if count < 1 {
                        return Err(Fault::syntax());
                    }
                }
                () => return Err(Fault::syntax()),
            }
            at += 2;
        }
        let last = match cursor {
            0 => None,
            cursor => {
                let last = self.server.cursors.lock().last_keys.get(&cursor).cloned();
                let unknown = "this node doesn't know the cursor (any more); start again with 0";
                Some(last.ok_or_else(|| Fault::error(unknown))?)
            }
        };
        let wanted = KeyPattern::new(self.database, &pattern)?;
        let limit = u32::try_from(count).unwrap_or(u32::MAX).min(SCAN_LIMIT_MAX);
        let (mut keys, more) = self.runner().page(wanted.spans(), last.as_ref(), limit).await?;
        let last = keys.last().filter(|_| more).cloned();
        let cursor = last.map_or(0, |last| self.server.cursors.lock().remember(last));
        if let Some(kind) = kind {
            let look = |key: &Key| Op::GetPart { key: key.clone(), part: Part::COUNT };
            let items = join(self.runner().operate(keys.iter().map(look).collect()).await)?.items();
            let is_kind = |item: Result<Option<Item>, Fault>| {
                let kind_of = item?.map(|item| type_of(&item));
                Ok(kind_of.is_some_and(|name| kind.eq_ignore_ascii_case(name.as_bytes())))
            };
            let mut is_kind = items.map(is_kind).collect::<Result<Vec<bool>, Fault>>()?.into_iter();
            keys.retain(|_| is_kind.next() == Some(true));
        }
        let (mut names, mut steps) = (Vec::new(), Steps::default());
        for key in &keys {
            steps.pace().await;
            names.extend(wanted.name_of(key, &mut steps).map(Reply::Bulk));
        }
        Ok(Reply::Array(vec![Reply::bulk(cursor.to_string()), Reply::Array(names)]))
    }

    /// `DBSIZE`
    pub(super) async fn count(&self) -> Result<Reply, Fault> {
        let mut all = 0;
        for span in names::spans(self.database, b"") {
            if let Found::Count(keys) = self.runner().find_in(span, Want::Count).await? {
                all += keys;
            }
        }
        Ok(Reply::count(all))
    }

    /// `FLUSHDB [ASYNC | SYNC]`, or the same with `FLUSHALL`
    pub(super) async fn flush_keys(&mut self, name: &str, call: &Call<'_>) -> Result<Reply, Fault> {
        let is_known = call.is(1, "async") || call.is(1, "sync");
        if call.words.len() > 2 || call.words.len() == 2 && !is_known {
            return Err(Fault::syntax());
        }
        let spans = if name == "flushall" {
            names::all_databases()
        } else {
            names::spans(self.database, b"")
        };
        for (number, span) in spans.into_iter().enumerate() {
            if let Some(user) = &self.user {
                user.check_span(Right::Admin, &span)?;
                tracing::info!(user = user.name, from = %self.from(), ?span, "a Redis client deletes many keys");
            }
            let deadline = Deadline::after(REQUEST_TIMEOUT_MAX);
            let deleted = self.server.kv.write_all(ClientWrite::delete(span), deadline).await;
            let partly = |error: Error| {
                if number > 0 { error.after("some keys were deleted") } else { error }
            };
            deleted.map_err(partly)?;
        }
        // This may have taken longer than other commands. Those behind it still have their time.
        self.deadline = Deadline::after(REQUEST_TIMEOUT_DEFAULT);
        Ok(Reply::OK)
    }
}
