//! `KEYS`, `DBSIZE` and flushes in the messages of protocol 6, until the cluster is finalized. They
//! go page by page, so they are not atomic.

use keyspace::redis::cursor::ScanPosition;
use keyspace::redis::error::{Abort, CommandError};
use keyspace::redis::names;
use keyspace::redis::reply::Reply;
use keyspace::redis::scan::{KeyPattern, flushed_spans};
use sagedb_base::limits::{REPLY_BYTES_MAX, SCAN_LIMIT_MAX};
use sagedb_protocol::command::ClientWrite;
use sagedb_types::kv::scan::{Found, Names, Want};

use crate::backend::Kv;
use crate::resp::commands::Client;
use crate::resp::commands::database::pages::matching;

impl Client {
    pub(super) async fn keys_stepwise(&self, pattern: &KeyPattern) -> Result<Reply, CommandError> {
        let mut names = Vec::new();
        let mut bytes = 0;
        let mut position = None;
        loop {
            let (mut keys, more) =
                self.page(pattern, position, SCAN_LIMIT_MAX as usize, None).await?;
            for name in matching(pattern, &keys).await {
                bytes += Names::bytes_of(&name);
                names.push(Reply::Bulk(name));
            }

            if bytes > REPLY_BYTES_MAX {
                return Err(Abort::ReplyLimit.into());
            }
            if !more {
                return Ok(Reply::Array(names));
            }
            position = keys.pop().map(|last| ScanPosition { last, budget: None });
        }
    }

    pub(super) async fn count_stepwise(&self, database: u8) -> Result<Reply, CommandError> {
        let mut all = 0;
        for span in names::spans(database, b"") {
            if let Found::Count(keys) = self.find_in(&[span], Want::Count).await? {
                all += keys;
            }
        }
        Ok(Reply::count(all))
    }

    pub(super) async fn flush_stepwise(&self, database: Option<u8>) -> Result<(), CommandError> {
        // The indexes go first, so that they need not follow the deletions. They belong to all
        // groups, so a cluster port keeps them.
        let mut done = None;
        if let (Some(search), None) = (&self.server.options.search, &self.about.endpoint.replica)
            && search.drop_indexes(database, self.deadline).await?
        {
            done = Some("the indexes were dropped");
        }

        for span in flushed_spans(database) {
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
        Ok(())
    }
}
