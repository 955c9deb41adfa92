//! The cursors of one node, for `WITHCURSOR` and `FT.CURSOR`.
//!
//! A cursor is a complete result that the client fetches page by page. It holds nothing on any
//! shard, so later writes, moves and failovers can't make it skip or repeat a row.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use keyspace::redis::args::Args;
use keyspace::redis::budget::Budget;
use keyspace::redis::error::{CommandError, Result};
use keyspace::redis::reply::{Protocol, Reply};

use super::output::Output;
use crate::arguments::{next_count, out_of_bounds};

/// The rows of a page without `COUNT`, as in Redis.
const PAGE_ROWS_DEFAULT: usize = 1000;
/// The default and the maximum of `MAXIDLE`, as in Redis.
const IDLE_MAX: Duration = Duration::from_secs(300);
/// The most that the cursors of one user may hold. It leaves space for other users.
const USER_MAX: Usage = Usage { cursors: 256, bytes: 128 << 20 };
/// The most that all cursors may hold.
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

/// The open cursors of a node.
#[derive(Debug)]
pub struct Cursors {
    open: BTreeMap<u64, Cursor>,
    last_id: u64,
}

#[derive(Debug)]
struct Cursor {
    owner: Owner,
    output: Output,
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
    /// earlier process finds no cursor.
    pub fn new(seed: u64) -> Self {
        Self { open: BTreeMap::new(), last_id: seed }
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

        self.expire(now);
        self.check_space(&owner.user, output.held_bytes)?;
        self.last_id = self.last_id % ID_MAX + 1;
        self.open.insert(self.last_id, Cursor { owner, output, options, last_read: now });
        Ok(reply(page, self.last_id))
    }

    /// `FT.CURSOR READ`, with the arguments after the index: `id [COUNT rows]`.
    pub fn read(
        &mut self,
        owner: &Owner,
        args: &mut Args<'_>,
        protocol: Protocol,
        now: Instant,
        budget: &Budget,
    ) -> Result<Reply> {
        let id = parse_id(args)?;
        let count = if args.option("COUNT") { next_count("COUNT", args)? } else { 0 };
        args.end()?;

        let Some(cursor) = self.find(owner, id, now) else {
            return Err(CommandError::error(format!("Cursor not found, id: {id}")));
        };
        let page_rows = if count == 0 { cursor.options.page_rows } else { count };
        let page = cursor.output.take_page(page_rows, protocol, budget)?;
        cursor.options.page_rows = page_rows;
        cursor.last_read = now;

        if cursor.output.is_empty() {
            self.open.remove(&id);
            return Ok(reply(page, 0));
        }
        Ok(reply(page, id))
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
            return Err(CommandError::error("Cursor does not exist"));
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

        of_user.check(USER_MAX, "user")?;
        of_node.check(NODE_MAX, "node")
    }
}

impl Usage {
    fn add(&mut self, cursor: &Cursor) {
        self.cursors += 1;
        self.bytes += cursor.output.held_bytes;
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

fn parse_id(args: &mut Args<'_>) -> Result<u64> {
    let id = args.integer().ok().and_then(|id| u64::try_from(id).ok());
    id.ok_or_else(|| CommandError::error("Bad cursor ID"))
}

/// The id is 0 on the last page.
fn reply(page: Reply, id: u64) -> Reply {
    Reply::Array(vec![page, Reply::count(id)])
}
