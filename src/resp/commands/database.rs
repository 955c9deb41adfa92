//! Commands on all keys of a database, outside of transactions and scripts. They go through the
//! groups page by page, so they block no writer and have no limit of their own. On a cluster port,
//! they cover only the group of its replica.
//!
//! The commands of search are the exception: an index covers all groups, at any port.

use bytes::Bytes;
use keyspace::redis::args::Args;
use keyspace::redis::error::{Abort, CommandError};
use keyspace::redis::glob::Steps;
use keyspace::redis::names;
use keyspace::redis::reply::{Protocol, Reply};
use keyspace::redis::scan;
use keyspace::redis::scan::{KeyPattern, ScanArgs};
use sagedb_base::limits::{REPLY_BYTES_MAX, SCAN_LIMIT_MAX};
use sagedb_protocol::command::ClientWrite;
use sagedb_protocol::peer::clients::{ClientsReply, ClientsRequest};
use sagedb_protocol::redis::{Invocation, Unit};
use sagedb_types::error::Error;
use sagedb_types::key::Key;
use sagedb_types::kv::consistency::Consistency;
use sagedb_types::kv::scan::{Found, Scan, Span, Want};
use sagedb_users::{Denial, Right, User};

use crate::backend::{Kv, SearchError, Searcher};
use crate::resp::commands::Client;
use crate::resp::glide;
use crate::resp::pace::pace;

/// For `ACL DRYRUN`: checks the rights on the keys that a command here would list or delete.
pub(super) fn check_spans(user: &User, command: &str, args: &[Bytes]) -> Result<(), Denial> {
    let spans = match command {
        "flushall" | "flushdb" => {
            return names::spans(0, b"").iter().try_for_each(|span| user.check_flush(span));
        }
        "dbsize" | "randomkey" => Some(names::spans(0, b"")),
        "keys" => KeyPattern::new(0, &args[1]).ok().map(|pattern| pattern.spans()),
        "scan" => ScanArgs::parse(&mut Args::new(args, 0)).ok().map(|scan| scan.pattern.spans()),
        _ => None,
    };
    spans.iter().flatten().try_for_each(|span| user.check_span(&[], Right::Read, span))
}

impl Client {
    /// `RANDOMKEY`
    pub(super) async fn random_key(&self, database: u8) -> Result<Reply, CommandError> {
        let mut sample = (None, 0);
        for span in names::spans(database, b"") {
            if let Found::Sample(key, keys) = self.find_in(span, Want::Random).await? {
                sample = Found::either(sample, (key, keys));
            }
        }

        match sample.0 {
            Some(key) => Ok(Reply::Bulk(names::name(&key).1)),
            None => Ok(Reply::Nil),
        }
    }

    /// `KEYS pattern`
    pub(super) async fn keys(&self, pattern: &[u8]) -> Result<Reply, CommandError> {
        let pattern = KeyPattern::new(self.context.database, pattern)?;
        let mut names = Vec::new();
        let mut bytes = 0;
        let mut last = None;
        let mut steps = Steps::default();

        loop {
            let (mut keys, more) =
                self.page(pattern.spans(), last.as_ref(), SCAN_LIMIT_MAX).await?;
            for key in &keys {
                pace(&mut steps).await;
                if let Some(name) = pattern.name_of(key, &mut steps) {
                    let name = Reply::Bulk(name);
                    bytes += name.held_bytes();
                    names.push(name);
                }
            }

            if bytes > REPLY_BYTES_MAX {
                return Err(Abort::ReplyLimit.into());
            }
            if !more {
                return Ok(Reply::Array(names));
            }
            last = keys.pop();
        }
    }

    /// `SCAN cursor [MATCH pattern] [COUNT count] [TYPE type]`
    pub(super) async fn scan(&self, args: &[Bytes]) -> Result<Reply, CommandError> {
        let ScanArgs { cursor, pattern, count, kind } =
            ScanArgs::parse(&mut Args::new(args, self.context.database))?;

        let after = self.find_cursor(cursor, &pattern).await?;
        let limit = u32::try_from(count).unwrap_or(u32::MAX).min(SCAN_LIMIT_MAX);
        let (keys, more) = self.page(pattern.spans(), after.as_ref(), limit).await?;
        let cursor = match keys.last() {
            Some(last) if more => scan::save_cursor(last.clone()),
            _ => 0,
        };

        let mut names = Vec::new();
        let mut steps = Steps::default();
        for key in &keys {
            pace(&mut steps).await;
            names.extend(pattern.name_of(key, &mut steps));
        }

        // The page has only keys, so the `TYPE` option needs a `TYPE` command for each name.
        if let Some(kind) = kind {
            let type_command = |name: &Bytes| {
                let args: Vec<Bytes> = vec!["type".into(), name.clone()];
                Unit::Call(Invocation::new(self.context.database, args.into()))
            };
            let units: Vec<Unit> = names.iter().map(type_command).collect();
            let mut types = self.execute_all(&units).await?.into_iter();
            names.retain(|_| match types.next() {
                Some(Reply::Status(found)) => {
                    kind.eq_ignore_ascii_case(found.as_bytes()) && found != "none"
                }
                _ => false,
            });
        }

        let names = names.into_iter().map(Reply::Bulk).collect();
        Ok(Reply::Array(vec![Reply::bulk(cursor.to_string()), Reply::Array(names)]))
    }

    /// `DBSIZE`
    pub(super) async fn count(&self, database: u8) -> Result<Reply, CommandError> {
        let mut all = 0;
        for span in names::spans(database, b"") {
            if let Found::Count(keys) = self.find_in(span, Want::Count).await? {
                all += keys;
            }
        }
        Ok(Reply::count(all))
    }

    /// `FLUSHDB [ASYNC | SYNC]`, or the same with `FLUSHALL`
    pub(super) async fn flush_keys(&self, args: &[Bytes]) -> Result<Reply, CommandError> {
        let spans = scan::flushed_spans(&mut Args::new(args, self.context.database))?;
        if let Some(user) = self.user() {
            for span in &spans {
                user.check_flush(span).map_err(|denial| self.deny(denial))?;
                tracing::info!(user = user.name, from = %self.remote_ip(), ?span, "a Redis client deletes many keys");
            }
        }

        // The indexes go first, so that they need not follow the deletions. They belong to all
        // groups, so a cluster port keeps them.
        let mut done = None;
        if let (Some(search), None) = (&self.server.options.search, &self.about.endpoint.replica) {
            let is_all = args[0].eq_ignore_ascii_case(b"flushall");
            let database = if is_all { None } else { Some(self.context.database) };
            if search.drop_indexes(database, self.deadline).await? {
                done = Some("the indexes were dropped");
            }
        }

        for span in spans {
            let deadline = self.deadline.restarted();
            let deleted = match &self.about.endpoint.replica {
                Some(replica) => self.server.kv.flush_shard(replica, span, deadline).await,
                None => {
                    self.server.kv.write_all(ClientWrite::delete(span), deadline).await.map(drop)
                }
            };
            match (deleted, done) {
                (Ok(()), _) => done = Some("some keys were deleted"),
                (Err(error), Some(earlier)) => return Err(error.after(earlier).into()),
                (Err(error), None) => return Err(error.into()),
            }
        }

        // As in Redis, clients drop their whole caches. At other ports, each key is invalidated.
        self.server.broker.tracking.flush();
        Ok(Reply::OK)
    }

    /// `BGREWRITEAOF`. At any port, the replicas of all groups take snapshots and purge their logs.
    pub(super) async fn request_snapshots(&self) -> Result<Reply, CommandError> {
        self.server.kv.request_snapshots(self.deadline).await?;
        Ok(Reply::Status("Background append only file rewriting started".into()))
    }

    /// `FT.SEARCH`, and all other `FT.*` commands. Like scans, they are never stale.
    pub(super) async fn search(&self, name: &str, args: &[Bytes]) -> Result<Reply, CommandError> {
        let [library, _version] = &self.about.library;
        if glide::is_glide(library) {
            let args = glide::with_defaults(name, args);
            return self.search_in(Protocol::Resp2, name, &args).await.map(glide::flatten);
        }
        self.search_in(self.context.protocol, name, args).await
    }

    /// Executes such a command. Its reply has the structure for `protocol`.
    async fn search_in(
        &self,
        protocol: Protocol,
        name: &str,
        args: &[Bytes],
    ) -> Result<Reply, CommandError> {
        let Some(search) = &self.server.options.search else {
            return Err(CommandError::error("this server has no search"));
        };
        let searcher = Searcher {
            user: self.context.user(),
            database: self.context.database,
            consistency: Consistency::Linearizable,
            deadline: self.deadline,
        };

        match search.command(searcher, args, protocol).await {
            Ok(reply) => Ok(reply),
            Err(SearchError::Denied(denial)) => Err(self.deny(denial)),
            Err(SearchError::Command(error)) if name == "ft.cursor" => {
                self.use_remote_cursor(protocol, args).await?.ok_or(error)
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Passes `FT.CURSOR` to the other nodes. Behind a load balancer, one of them may have it.
    async fn use_remote_cursor(
        &self,
        protocol: Protocol,
        args: &[Bytes],
    ) -> Result<Option<Reply>, CommandError> {
        let request = ClientsRequest::Cursor {
            user: self.shared_user(),
            call: Invocation::new(self.context.database, args.to_vec().into()),
            is_resp3: protocol == Protocol::Resp3,
        };

        for reply in self.ask_others(request).await?.replies {
            if let ClientsReply::Cursor(Some(found)) = reply {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    /// The key at which a scan has stopped. If this node doesn't know the cursor, it asks the
    /// leaders.
    async fn find_cursor(
        &self,
        cursor: u64,
        pattern: &KeyPattern,
    ) -> Result<Option<Key>, CommandError> {
        let known = scan::use_cursor(cursor);
        if cursor == 0 || known.is_some() {
            return Ok(known);
        }

        let Some(span) = pattern.spans().pop() else { return Ok(None) };
        let found = self.find_in(span, Want::Cursor(cursor)).await?;
        Ok(if let Found::Sample(key, _) = found { key } else { None })
    }

    /// About the first `limit` keys of these spans after `last`, and whether more may follow.
    async fn page(
        &self,
        spans: Vec<Span>,
        last: Option<&Key>,
        limit: u32,
    ) -> Result<(Vec<Key>, bool), CommandError> {
        let spans = spans.into_iter().map(|span| match last {
            Some(last) => span.behind(last, false),
            None => span,
        });

        let mut keys: Vec<Key> = Vec::new();
        for span in spans.filter(|span| !span.is_empty()) {
            let left = limit.saturating_sub(u32::try_from(keys.len()).unwrap_or(limit));
            if left == 0 {
                return Ok((keys, true));
            }

            let Found::Page { items, more } = self.find_in(span, Want::Step(left)).await? else {
                return Err(Error::unavailable("the reply does not match the request").into());
            };
            keys.extend(items.into_iter().map(|item| item.key));
            if more {
                return Ok((keys, true));
            }
        }
        Ok((keys, false))
    }

    /// Scans a span, if the user may read it. A cluster port scans only its own group.
    async fn find_in(&self, span: Span, want: Want) -> Result<Found, CommandError> {
        if let Some(user) = self.user() {
            user.check_span(&[], Right::Read, &span).map_err(|denial| self.deny(denial))?;
        }

        let deadline = self.deadline;
        let _permit = self.server.options.scans.acquire(self.user(), deadline).await?;
        let request = Scan { span, want, consistency: Consistency::Linearizable };
        Ok(match &self.about.endpoint.replica {
            Some(replica) => self.server.kv.scan_shard(replica, request, deadline).await?,
            None => self.server.kv.scan(request, deadline).await?.found,
        })
    }
}
