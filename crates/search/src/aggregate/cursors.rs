//! The cursors of one node, for `WITHCURSOR` and `FT.CURSOR`.
//!
//! A cursor has all rows of a result, or [their keys](super::deferred). It holds nothing on any
//! shard, so moves and failovers can't make it skip or repeat a row.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use keyspace::redis::args::Args;
use keyspace::redis::budget::Budget;
use keyspace::redis::error::{CommandError, Result};
use keyspace::redis::reply::{Protocol, Reply};

use super::output::Output;
use crate::arguments::{next_count, out_of_bounds, plain};

/// The property of a listing that has the key. The client's own clauses may overwrite `__key`.
pub(super) const LISTED_KEY: &[u8] = b"__cursor_key";
/// The rows of a page without `COUNT`, as in Redis.
const PAGE_ROWS_DEFAULT: usize = 1000;
/// The default and the maximum of `MAXIDLE`, as in Redis.
const IDLE_MAX: Duration = Duration::from_secs(300);
/// The most documents that one page loads. Their keys must fit into the arguments of a search.
const PAGE_KEYS_MAX: usize = 10_000;
/// The most cursors of one user. With half of the node's bytes, that leaves space for other users.
const USER_CURSORS_MAX: usize = 256;
/// The most that all cursors may hold, however much memory the node has.
const NODE_MAX: Usage = Usage { cursors: 1024, bytes: 256 << 20 };
/// Clients in JavaScript and Lua would round much larger ids.
const ID_MAX: u64 = 1 << 46;

/// The options of `WITHCURSOR`.
#[derive(Clone, Copy, Debug)]
pub struct CursorOptions {
    page_rows: usize,
    idle_timeout: Duration,
}

impl CursorOptions {
    /// Whether the first page has all these rows.
    pub fn is_one_page(self, output: &Output) -> bool {
        output.len() <= self.page_rows
    }

    pub(super) fn parse(args: &mut Args<'_>) -> Result<Self> {
        let positive = |option, args: &mut Args<'_>| match next_count(option, args)? {
            0 => Err(out_of_bounds(option)),
            count => Ok(count),
        };

        let mut options = Self { page_rows: PAGE_ROWS_DEFAULT, idle_timeout: IDLE_MAX };
        loop {
            if args.option("COUNT") {
                options.page_rows = positive("COUNT", args)?;
            } else if args.option("MAXIDLE") {
                let millis = positive("MAXIDLE", args)? as u64;
                options.idle_timeout = Duration::from_millis(millis).min(IDLE_MAX);
            } else {
                return Ok(options);
            }
        }
    }
}

/// A cursor exists only for the user who has opened it, and only under its own index. So the
/// caller's check of the rights on the named index also covers the cursor.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Owner {
    /// The name of the user.
    pub user: String,
    /// The id of the index.
    pub index: u64,
}

/// The result of reading a cursor.
#[derive(Debug)]
pub enum Page {
    /// The reply to the client.
    Ready(Reply),
    /// The caller runs this query, and passes its result to [`Cursors::complete`]. The cursor
    /// advances only then, so a failed query skips nothing.
    Deferred(PageQuery),
}

/// The query that loads the documents of a page.
#[derive(Debug)]
pub struct PageQuery {
    /// An `FT.AGGREGATE`.
    pub command: Vec<Bytes>,
    /// The id of the cursor.
    pub id: u64,
    /// The `COUNT`, which applies to later pages if this one succeeds.
    page_rows: usize,
    /// The number of keys in the page.
    keys: usize,
    /// The number of keys that the cursor had left, which identifies its position.
    keys_left: usize,
}

/// The open cursors of a node.
#[derive(Debug)]
pub struct Cursors {
    open: BTreeMap<u64, Cursor>,
    last_id: u64,
    bytes_max: usize,
}

#[derive(Debug)]
struct Cursor {
    owner: Owner,
    output: Output,
    /// The client's command, if `output` has only keys.
    command: Option<Vec<Bytes>>,
    /// The memory of `command`, in bytes.
    command_bytes: usize,
    options: CursorOptions,
    last_read: Instant,
}

#[derive(Clone, Copy)]
struct Usage {
    cursors: usize,
    bytes: usize,
}

impl Cursors {
    /// An empty table. Its ids begin at a random `seed`, so that the id of another node or an
    /// earlier process finds no cursor. All cursors together hold at most `bytes_max`.
    pub fn new(seed: u64, bytes_max: usize) -> Self {
        Self { open: BTreeMap::new(), last_id: seed, bytes_max: bytes_max.min(NODE_MAX.bytes) }
    }

    /// The reply to `FT.AGGREGATE` with `WITHCURSOR`. Keeps the rows after the first page.
    pub fn open(
        &mut self,
        owner: Owner,
        mut output: Output,
        options: CursorOptions,
        protocol: Protocol,
        now: Instant,
        budget: &Budget,
    ) -> Result<Reply> {
        let page = output.take_page(options.page_rows, protocol, budget)?;
        if output.is_empty() {
            return Ok(reply(page, 0));
        }

        let cursor =
            Cursor { owner, output, command: None, command_bytes: 0, options, last_read: now };
        Ok(reply(page, self.insert(cursor)?))
    }

    /// Opens a cursor on the result of the [listing](crate::Request::listing_command) of `command`.
    /// Returns the query for its first page.
    pub fn open_deferred(
        &mut self,
        owner: Owner,
        command: &[Bytes],
        mut output: Output,
        options: CursorOptions,
        now: Instant,
    ) -> Result<PageQuery> {
        output.project(LISTED_KEY);

        // A clone would keep the buffer of the connection alive.
        let command_bytes = command.iter().map(|arg| size_of::<Bytes>() + arg.len()).sum();
        let command = Some(command.iter().map(|arg| Bytes::copy_from_slice(arg)).collect());
        let id =
            self.insert(Cursor { owner, output, command, command_bytes, options, last_read: now })?;
        Ok(self.open[&id].next_query(id, options.page_rows))
    }

    /// `FT.CURSOR READ`, with the arguments after the index: `id [COUNT rows]`.
    pub fn read(
        &mut self,
        owner: &Owner,
        args: &mut Args<'_>,
        protocol: Protocol,
        now: Instant,
        budget: &Budget,
    ) -> Result<Page> {
        let id = parse_id(args)?;
        let count = if args.option("COUNT") { next_count("COUNT", args)? } else { 0 };
        args.end()?;

        let cursor = self.find(owner, id, now).ok_or_else(|| not_found(id))?;
        cursor.last_read = now;
        let rows = if count > 0 { count } else { cursor.options.page_rows };
        if cursor.command.is_some() {
            return Ok(Page::Deferred(cursor.next_query(id, rows)));
        }

        let page = cursor.output.take_page(rows, protocol, budget)?;
        cursor.options.page_rows = rows;
        Ok(self.end_read(id, page))
    }

    /// Continues a read with the rows that its query has found.
    pub fn complete(
        &mut self,
        query: &PageQuery,
        mut rows: Output,
        protocol: Protocol,
        now: Instant,
        budget: &Budget,
    ) -> Result<Page> {
        let id = query.id;
        let cursor = self.open.get_mut(&id).ok_or_else(|| not_found(id))?;
        cursor.last_read = now;
        if cursor.output.len() != query.keys_left {
            // A concurrent read has returned these rows.
            return Ok(Page::Deferred(cursor.next_query(id, query.page_rows)));
        }

        let is_empty = rows.is_empty();
        rows.total = cursor.output.total;
        let page = rows.into_reply(protocol, budget)?;
        cursor.output.remove(query.keys);
        cursor.options.page_rows = query.page_rows;

        // A client could mistake an empty page for the end.
        if is_empty && !cursor.output.is_empty() {
            return Ok(Page::Deferred(cursor.next_query(id, query.page_rows)));
        }
        Ok(self.end_read(id, page))
    }

    /// Frees a cursor whose id the client has not received.
    pub fn discard(&mut self, id: u64) {
        self.open.remove(&id);
    }

    /// Gives the cursor in a reply of [`Cursors::read`] a new id. If that reply is lost, the next
    /// read fails instead of skipping a page.
    pub fn renumber(&mut self, reply: &mut Reply) {
        if let Reply::Array(parts) = reply
            && let [_, Reply::Integer(id)] = &mut parts[..]
            && let Some(cursor) = self.open.remove(&id.cast_unsigned())
        {
            self.last_id = self.last_id % ID_MAX + 1;
            self.open.insert(self.last_id, cursor);
            *id = self.last_id.cast_signed();
        }
    }

    /// `FT.CURSOR DEL`, with the argument after the index: `id`.
    pub fn delete(&mut self, owner: &Owner, args: &mut Args<'_>, now: Instant) -> Result<Reply> {
        let id = parse_id(args)?;
        args.end()?;

        if self.find(owner, id, now).is_none() {
            return Err(plain("Cursor does not exist"));
        }
        self.open.remove(&id);
        Ok(Reply::OK)
    }

    /// Frees the cursors that were idle for too long. Call it periodically.
    pub fn expire(&mut self, now: Instant) {
        self.open.retain(|_, cursor| {
            now.saturating_duration_since(cursor.last_read) < cursor.options.idle_timeout
        });
    }

    /// The number of open cursors.
    pub fn count(&self) -> usize {
        self.open.len()
    }

    /// The memory of the open cursors, in bytes.
    pub fn held_bytes(&self) -> usize {
        self.open.values().map(Cursor::held_bytes).sum()
    }

    fn insert(&mut self, cursor: Cursor) -> Result<u64> {
        self.expire(cursor.last_read);
        self.check_space(&cursor.owner.user, cursor.held_bytes())?;
        self.last_id = self.last_id % ID_MAX + 1;
        self.open.insert(self.last_id, cursor);
        Ok(self.last_id)
    }

    fn end_read(&mut self, id: u64, page: Reply) -> Page {
        if self.open[&id].output.is_empty() {
            self.open.remove(&id);
            return Page::Ready(reply(page, 0));
        }
        Page::Ready(reply(page, id))
    }

    fn find(&mut self, owner: &Owner, id: u64, now: Instant) -> Option<&mut Cursor> {
        self.expire(now);
        self.open.get_mut(&id).filter(|cursor| cursor.owner == *owner)
    }

    fn check_space(&self, user: &str, bytes: usize) -> Result<()> {
        let mut of_node = Usage { cursors: 1, bytes };
        let mut of_user = of_node;
        for cursor in self.open.values() {
            of_node.add(cursor);
            if cursor.owner.user == user {
                of_user.add(cursor);
            }
        }

        of_user.check(Usage { cursors: USER_CURSORS_MAX, bytes: self.bytes_max / 2 }, "user")?;
        of_node.check(Usage { bytes: self.bytes_max, ..NODE_MAX }, "node")
    }
}

impl Cursor {
    fn held_bytes(&self) -> usize {
        self.output.held_bytes + self.command_bytes
    }

    fn next_query(&self, id: u64, page_rows: usize) -> PageQuery {
        let keys_left = self.output.len();
        let keys = keys_left.min(page_rows).min(PAGE_KEYS_MAX);

        // These options override those of the client.
        let count = Bytes::from(keys.to_string());
        let mut command = self.command.clone().unwrap_or_default();
        command.extend(["LIMIT".into(), "0".into(), count.clone(), "INKEYS".into(), count]);
        command.extend(self.output.strings(keys));
        PageQuery { command, id, page_rows, keys, keys_left }
    }
}

impl Usage {
    fn add(&mut self, cursor: &Cursor) {
        self.cursors += 1;
        self.bytes += cursor.held_bytes();
    }

    fn check(self, limit: Self, holder: &str) -> Result<()> {
        if self.cursors <= limit.cursors && self.bytes <= limit.bytes {
            return Ok(());
        }
        Err(CommandError::error(format!(
            "Too many cursors: a {holder} can have {}, with {} MiB in all; read or delete some",
            limit.cursors,
            limit.bytes >> 20
        )))
    }
}

fn not_found(id: u64) -> CommandError {
    plain(format!("Cursor not found, id: {id}"))
}

fn parse_id(args: &mut Args<'_>) -> Result<u64> {
    let id = args.integer().ok().and_then(|id| u64::try_from(id).ok());
    id.ok_or_else(|| CommandError::error("Bad cursor ID"))
}

/// The id is 0 on the last page.
fn reply(page: Reply, id: u64) -> Reply {
    Reply::Array(vec![page, Reply::count(id)])
}
