//! Scans and counts of a span of keys. They iterate over a frozen state (snapshot isolation), so
//! writes continue meanwhile.
//!
//! The work of one call is bounded: a page by its keys and bytes, and a count yields after every
//! [`COUNT_STEP_KEYS`] keys.

use keyspace::redis::budget::Budget;
use keyspace::redis::names;
use keyspace::redis::names::DATABASES;
use keyspace::redis::scan::{share_cursor, use_cursor};
use sagedb_base::limits::{SCAN_PAGE_BYTES_MAX, SCAN_PART_KEYS_MAX};
use sagedb_types::clock::TimestampMs;
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::host;
use sagedb_types::key::Key;
use sagedb_types::kv::consistency::Consistency;
use sagedb_types::kv::scan::{Found, GroupScan, Listed, Scan, Span, Want};
use sagedb_types::kv::statistics::{GroupStatistics, KeyCounts};

use crate::executor::lookups;
use crate::raft::replica::Replica;
use crate::raft::requests::reads::position;
use crate::store::map::Stored;
use crate::store::state::State;

/// A count yields to other tasks after this many keys.
const COUNT_STEP_KEYS: usize = 4096;

impl Replica {
    /// Lists or counts the keys of a span in this group.
    pub(crate) async fn read_span(
        &self,
        scan: &Scan,
        deadline: Deadline,
    ) -> Result<GroupScan, Error> {
        self.make_fresh(scan.consistency, deadline).await?;

        let now = self.time.now().group_ms();
        let (result, state) = self.scan_applied(scan, deadline).await?;
        if scan.consistency == Consistency::Stale || !has_expiring(&result.found, scan, &state, now)
        {
            return Ok(result);
        }

        drop((result, state));
        self.log_time(now, deadline).await?;
        self.scan_applied(scan, deadline).await.map(|(result, _)| result)
    }

    /// Scans the applied state, and returns that, too.
    async fn scan_applied(
        &self,
        scan: &Scan,
        deadline: Deadline,
    ) -> Result<(GroupScan, State), Error> {
        // A transaction that is only prepared here may have committed in another group, and its
        // client may have the reply. The scan must not miss those writes, so it waits for them.
        if scan.consistency != Consistency::Stale && scan.want != Want::Statistics {
            let state = self.state.loaded()?;
            let locked = state.open_txns.locked().filter(|key| scan.span.holds(key));
            self.wait_for_txns(locked, deadline).await?;
        }

        // Measure the lag before reading, so that the state is never older than reported.
        let lag_ms = if scan.consistency == Consistency::Stale { self.lag_ms() } else { None };
        let state = self.state.loaded()?;
        let at = position(&state)?;

        let mut found = match scan.want {
            Want::Count => Found::Count(count(&state, &scan.span, deadline).await?),
            Want::Page { limit, bytes, reverse, keys_only } => {
                let items = state.span(&scan.span);
                if reverse {
                    page(items.rev(), limit, bytes, keys_only)
                } else {
                    page(items, limit, bytes, keys_only)
                }
            }
            Want::Step(keys) => {
                let keys_only = true;
                let page = page(state.span(&scan.span), keys, u32::MAX, keys_only);
                if let Found::Page { items, .. } = &page
                    && let Some(last) = items.last()
                {
                    share_cursor(&scan.span, last.key.clone());
                }
                page
            }
            Want::Cursor(cursor) => sample(use_cursor(cursor), 1),
            Want::Random => random_key(&state, &scan.span),
            Want::Statistics => {
                Found::Statistics(vec![Box::pin(self.statistics(&state, deadline)).await?])
            }
        };

        let dates = self.time.now().dates;
        if let Found::Page { items, .. } = &mut found {
            for item in items {
                item.expires = item.expires.map(|at| dates.date(at));
                item.value = item.value.take().map(|value| dates.export_fields(value));
            }
        }

        self.check_trusted()?;
        Ok((GroupScan { at, owner_since: state.owner_since(), lag_ms, found }, state))
    }

    async fn statistics(
        &self,
        state: &State,
        deadline: Deadline,
    ) -> Result<GroupStatistics, Error> {
        let mut databases = [KeyCounts::default(); DATABASES as usize];
        for (database, counts) in (0..).zip(&mut databases) {
            counts.expiring = state.map.expiring(database);
            for span in names::spans(database, b"") {
                if !state.map.ranks(&span).is_empty() {
                    counts.keys += count(state, &span, deadline).await?;
                }
            }
        }

        Ok(GroupStatistics {
            databases,
            expired_keys: self.changes.expired().get(),
            lookups: lookups::total(),
            applied: state.next_index().saturating_sub(1),
            followers: self.connected_followers(),
            copies: (self.quorum() as usize).saturating_sub(1),
        })
    }
}

/// Whether the result of a scan includes a key that is due by `now`. Statistics may lag.
fn has_expiring(found: &Found, scan: &Scan, state: &State, now: TimestampMs) -> bool {
    match found {
        Found::Count(_) => state.expiring_key(&scan.span, now).is_some(),
        Found::Page { items, .. } => items.iter().any(|item| state.is_expiring(&item.key, now)),
        Found::Sample(Some(key), _) => scan.want == Want::Random && state.is_expiring(key, now),
        Found::Sample(None, _) | Found::Statistics(_) => false,
    }
}

/// The first items, within both the request's limits and the server's.
fn page<'a>(
    items: impl Iterator<Item = Stored<'a>>,
    limit: u32,
    bytes: u32,
    keys_only: bool,
) -> Found {
    let listed = items.map(|stored| {
        let value = if keys_only { None } else { Some(stored.item().value) };
        Listed::of(stored.key, stored.header, value)
    });
    let limit = (limit as usize).clamp(1, SCAN_PART_KEYS_MAX);
    Found::page(listed, limit, (bytes as usize).min(SCAN_PAGE_BYTES_MAX))
}

/// The first visible key from a random rank on, wrapping around the end of the span if necessary.
fn random_key(state: &State, span: &Span) -> Found {
    let ranks = state.map.ranks(span);
    let offset = usize::try_from(host::random()).unwrap_or(0) % ranks.len().max(1);
    let Some(chosen) = state.map.range(ranks.start + offset..ranks.end).next() else {
        return sample(None, 0);
    };

    // The chosen key may have expired, or be hidden by a move.
    let rest = Span { from: Span::of_key(&chosen.key).from, to: span.to.clone() };
    let found = state.span(&rest).chain(state.span(span)).next();
    sample(found.map(|stored| stored.key), ranks.len())
}

fn sample(key: Option<Key>, keys: usize) -> Found {
    let keys = if key.is_some() { keys as u64 } else { 0 };
    Found::Sample(key, keys)
}

/// Counts the keys of a span that have not expired.
pub(crate) async fn count(state: &State, span: &Span, deadline: Deadline) -> Result<u64, Error> {
    if let Ok(Some(keys)) = state.count(span, state.clock, &Budget::until(None)) {
        return Ok(keys as u64);
    }

    // The state can't tell without visiting each key. Count in steps, so that other tasks can run.
    let mut items = state.range(span);
    let mut counted = 0;
    loop {
        let mut seen = 0;
        for stored in items.by_ref().take(COUNT_STEP_KEYS) {
            seen += 1;
            counted += u64::from(!stored.header.expires.has_passed(state.clock));
        }

        if seen < COUNT_STEP_KEYS {
            return Ok(counted);
        }
        if deadline.has_passed() {
            return Err(Error::unavailable("the keys could not be counted in time"));
        }
        tokio::task::yield_now().await;
    }
}
