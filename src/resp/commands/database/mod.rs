//! Commands on all keys of a database, outside of transactions and scripts. Listings read frozen
//! states, so they block no writer. On a cluster port, they cover only the group of its replica.
//!
//! The commands of search are the exception: an index covers all groups, at any port.

mod pages;
mod stepwise;

use bytes::Bytes;
use keyspace::redis::args::Args;
use keyspace::redis::error::{Abort, CommandError};
use keyspace::redis::names;
use keyspace::redis::reply::{Protocol, Reply};
use keyspace::redis::scan;
use keyspace::redis::scan::{KeyPattern, ScanArgs};
use sagedb_base::limits::REPLY_BYTES_MAX;
use sagedb_base::planted::{self, Bug};
use sagedb_protocol::peer::clients::{ClientsReply, ClientsRequest};
use sagedb_protocol::redis::Invocation;
use sagedb_types::error::Error;
use sagedb_types::kv::consistency::Consistency;
use sagedb_types::kv::scan::{Found, Scan, Span, Want};
use sagedb_users::{Denial, Right, User};

use crate::backend::{Kv, SearchError, Searcher};
use crate::resp::commands::Client;
use crate::resp::glide;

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
            if let Found::Sample(key, keys) = self.find_in(&[span], Want::Random).await? {
                sample = Found::either(sample, (key, keys));
            }
        }

        match sample.0 {
            Some(key) => Ok(Reply::Bulk(names::name(&key).1)),
            None => Ok(Reply::Nil),
        }
    }

    /// `KEYS pattern`
    pub(super) async fn keys(&self, pattern: &Bytes) -> Result<Reply, CommandError> {
        let database = self.context.database;
        let parsed = KeyPattern::new(database, pattern)?;
        if !self.server.kv.has_atomic_flushes(self.deadline).await? {
            return self.keys_stepwise(&parsed).await;
        }

        let want = Want::Names { database, pattern: pattern.clone(), bytes: REPLY_BYTES_MAX };
        match self.find_in(&parsed.spans(), want).await? {
            Found::Names(Some(names)) => {
                Ok(Reply::Array(names.0.into_iter().map(Reply::Bulk).collect()))
            }
            Found::Names(None) => Err(Abort::ReplyLimit.into()),
            _ => Err(mismatch()),
        }
    }

    /// `DBSIZE`
    pub(super) async fn count(&self, database: u8) -> Result<Reply, CommandError> {
        if !self.server.kv.has_atomic_flushes(self.deadline).await? {
            return self.count_stepwise(database).await;
        }

        match self.find_in(&names::spans(database, b""), Want::DatabaseSize(database)).await? {
            Found::Count(keys) => Ok(Reply::count(keys)),
            _ => Err(mismatch()),
        }
    }

    /// `FLUSHDB [ASYNC | SYNC]`, or the same with `FLUSHALL`
    pub(super) async fn flush_keys(&self, args: &[Bytes]) -> Result<Reply, CommandError> {
        let database = scan::flushed_database(&mut Args::new(args, self.context.database))?;
        if let Some(user) = self.user() {
            for span in &scan::flushed_spans(database) {
                user.check_flush(span).map_err(|denial| self.deny(denial))?;
                tracing::info!(user = user.name, from = %self.remote_ip(), ?span, "a Redis client deletes many keys");
            }
        }

        let kv = &self.server.kv;
        if kv.has_atomic_flushes(self.deadline).await? && !planted::bug(Bug::StepwiseFlush) {
            let replica = self.about.endpoint.replica.as_deref();
            kv.flush(replica, self.server.options.search.as_deref(), database, self.deadline)
                .await?;
        } else {
            self.flush_stepwise(database).await?;
        }

        // As in Redis, clients drop their whole caches. Other ports learn of the flush from the
        // logs.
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

    /// Scans one span, or those of a database, if the user may read them. A cluster port scans only
    /// its own group.
    async fn find_in(&self, spans: &[Span], want: Want) -> Result<Found, CommandError> {
        if let Some(user) = self.user() {
            for span in spans {
                user.check_span(&[], Right::Read, span).map_err(|denial| self.deny(denial))?;
            }
        }

        let span = spans.iter().cloned().reduce(Span::around).unwrap_or_default();
        let deadline = self.deadline;
        let _permit = self.server.options.scans.acquire(self.user(), deadline).await?;
        let request = Scan { span, want, consistency: Consistency::Linearizable };
        Ok(match &self.about.endpoint.replica {
            Some(replica) => self.server.kv.scan_shard(replica, request, deadline).await?,
            None => self.server.kv.scan(request, deadline).await?.found,
        })
    }
}

fn mismatch() -> CommandError {
    Error::unavailable("the reply does not match the request").into()
}
