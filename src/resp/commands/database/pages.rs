//! `SCAN`, outside of transactions and scripts.

use bytes::Bytes;
use keyspace::redis::args::Args;
use keyspace::redis::cursor::{ScanBudget, ScanPosition};
use keyspace::redis::error::CommandError;
use keyspace::redis::glob::Steps;
use keyspace::redis::reply::Reply;
use keyspace::redis::scan::{KeyPattern, ScanArgs};
use sagedb_base::limits::{REPLY_BYTES_MAX, SCAN_LIMIT_MAX};
use sagedb_protocol::redis::{Invocation, Unit};
use sagedb_types::key::Key;
use sagedb_types::kv::scan::{Found, Names, Want};

use crate::resp::commands::Client;
use crate::resp::commands::database::mismatch;
use crate::resp::pace::pace;

/// A page takes no further step once its keys have this many bytes.
const PAGE_BYTES_MAX: usize = REPLY_BYTES_MAX / 2;

impl Client {
    /// `SCAN cursor [MATCH pattern] [COUNT count] [TYPE type]`
    pub(in crate::resp::commands) async fn scan(
        &self,
        args: &[Bytes],
    ) -> Result<Reply, CommandError> {
        let ScanArgs { cursor, pattern, count, kind } =
            ScanArgs::parse(&mut Args::new(args, self.context.database))?;

        let position = self.find_cursor(cursor, &pattern).await?;
        let mut budget = match &position {
            Some(position) => self.budget_at(position, &pattern).await?,
            None => None,
        };
        let count = count.min(SCAN_LIMIT_MAX as usize);
        let count = budget.as_mut().map_or(count, |budget| budget.take_page(count));

        let (keys, more) = self.page(&pattern, position, count, budget).await?;
        let cursor = match keys.last() {
            Some(last) if more => ScanPosition { last: last.clone(), budget }.save(),
            _ => 0,
        };

        let mut names = matching(&pattern, &keys).await;
        if let Some(kind) = kind {
            self.keep_type(&mut names, &kind).await?;
        }
        let names = names.into_iter().map(Reply::Bulk).collect();
        Ok(Reply::Array(vec![Reply::bulk(cursor.to_string()), Reply::Array(names)]))
    }

    /// Removes the names of other types. A page has only keys, so each needs a `TYPE` command.
    async fn keep_type(&self, names: &mut Vec<Bytes>, kind: &[u8]) -> Result<(), CommandError> {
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
        Ok(())
    }

    /// Where a scan has stopped. If this node doesn't know the cursor, it asks the leaders.
    async fn find_cursor(
        &self,
        cursor: u64,
        pattern: &KeyPattern,
    ) -> Result<Option<ScanPosition>, CommandError> {
        let known = ScanPosition::of(cursor);
        if cursor == 0 || known.is_some() {
            return Ok(known);
        }

        let Some(span) = pattern.spans().pop() else { return Ok(None) };
        Ok(match self.find_in(&[span], Want::Cursor(cursor)).await? {
            Found::Position(position) => Some(position),
            Found::Sample(Some(last), _) => Some(ScanPosition { last, budget: None }),
            _ => None,
        })
    }

    /// The budget that a scan has left, or a new one; `None` until the cluster is finalized.
    async fn budget_at(
        &self,
        position: &ScanPosition,
        pattern: &KeyPattern,
    ) -> Result<Option<ScanBudget>, CommandError> {
        if !self.server.kv.has_atomic_flushes(self.deadline).await? {
            return Ok(None);
        }
        if position.budget.is_some() {
            return Ok(position.budget);
        }

        // A sample comes with the number of keys. An exact count could have to visit them.
        let mut all = 0;
        for span in pattern.spans() {
            if let Found::Sample(_, keys) = self.find_in(&[span], Want::Random).await? {
                all += keys;
            }
        }
        Ok(Some(ScanBudget::for_keys(usize::try_from(all).unwrap_or(usize::MAX))))
    }

    /// About the first `count` keys after a position, but at least half as many, and whether more
    /// may follow. The groups save where they have stopped, with this budget.
    pub(super) async fn page(
        &self,
        pattern: &KeyPattern,
        mut position: Option<ScanPosition>,
        count: usize,
        budget: Option<ScanBudget>,
    ) -> Result<(Vec<Key>, bool), CommandError> {
        let mut keys: Vec<Key> = Vec::new();
        let mut bytes = 0;
        for whole in pattern.spans() {
            loop {
                let span = match &position {
                    Some(position) => whole.clone().behind(&position.last, false),
                    None => whole.clone(),
                };
                if span.is_empty() {
                    break;
                }
                if keys.len() >= count || bytes >= PAGE_BYTES_MAX {
                    return Ok((keys, true));
                }

                let left =
                    u32::try_from(count - keys.len()).unwrap_or(u32::MAX).min(SCAN_LIMIT_MAX);
                let previous = position.as_ref().map_or(0, ScanPosition::cursor);
                let want = match budget {
                    Some(budget) => Want::BudgetedStep { keys: left, previous, budget },
                    None => Want::Step(left),
                };
                let Found::Page { items, more } = self.find_in(&[span], want).await? else {
                    return Err(mismatch());
                };

                bytes +=
                    items.iter().map(|item| Names::bytes_of(item.key.as_bytes())).sum::<usize>();
                keys.extend(items.into_iter().map(|item| item.key));
                if let Some(last) = keys.last() {
                    position = Some(ScanPosition { last: last.clone(), budget });
                }
                if !more {
                    break;
                }
                if keys.len() >= count / 2 {
                    return Ok((keys, true));
                }
            }
        }
        Ok((keys, false))
    }
}

/// The names of the keys that match a pattern.
pub(super) async fn matching(pattern: &KeyPattern, keys: &[Key]) -> Vec<Bytes> {
    let mut names = Vec::new();
    let mut steps = Steps::default();
    for key in keys {
        pace(&mut steps).await;
        names.extend(pattern.name_of(key, &mut steps));
    }
    names
}
