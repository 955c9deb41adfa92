//! Scans and counts of a span of keys. They iterate over a frozen state (snapshot isolation), so
//! writes continue meanwhile.
//!
//! The work of one call is bounded: a page by its keys and bytes. A count yields after every
//! [`COUNT_STEP_KEYS`] keys, and `KEYS` after each time slice.

use keyspace::redis::budget::Budget;
use keyspace::redis::cursor::{ScanBudget, ScanPosition, cursor_before};
use keyspace::redis::glob::Steps;
use keyspace::redis::names;
use keyspace::redis::names::DATABASES;
use keyspace::redis::scan::KeyPattern;
use sagedb_base::limits::{REPLY_BYTES_MAX, SCAN_PAGE_BYTES_MAX, SCAN_PART_KEYS_MAX};
use sagedb_protocol::versions::ATOMIC_FLUSHES;
use sagedb_types::clock::TimestampMs;
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::host;
use sagedb_types::key::Key;
use sagedb_types::kv::consistency::Consistency;
use sagedb_types::kv::scan::{DatedScan, Found, GroupScan, Listed, Names, Scan, Span, Want};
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

        // A listing of all names is too costly to repeat, so it logs the time in advance.
        let now = self.time.now().group_ms();
        if matches!(scan.want, Want::Names { .. }) && has_due_keys(scan, &self.state.shared(), now)
        {
            self.log_time(now, deadline).await?;
        }

        let (result, state) = self.scan_applied(scan, deadline).await?;
        if scan.consistency == Consistency::Stale || !has_expiring(&result.found, scan, &state, now)
        {
            return Ok(result);
        }

        drop((result, state));
        self.log_time(now, deadline).await?;
        self.scan_applied(scan, deadline).await.map(|(result, _)| result)
    }

    /// As [`Replica::scan`], with the last flush that the result may show.
    pub(super) async fn dated_scan(
        &self,
        scan: &Scan,
        deadline: Deadline,
    ) -> Result<DatedScan, Error> {
        let part = self.scan(scan, deadline).await?;
        Ok(DatedScan { part, last_flush: self.changes.last_flush(&spans_of(scan)) })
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
            self.wait_for_txns_in(&spans_of(scan), deadline).await?;
        }

        // Measure the lag before reading, so that the state is never older than reported.
        let lag_ms = if scan.consistency == Consistency::Stale { self.lag_ms() } else { None };
        let state = self.state.loaded()?;
        let at = position(&state)?;

        let mut found = match scan.want {
            Want::Count | Want::DatabaseSize(_) => {
                let mut keys = 0;
                for span in spans_of(scan) {
                    keys += count(&state, &span, deadline).await?;
                }
                Found::Count(keys)
            }
            Want::Page { limit, bytes, reverse, keys_only } => {
                let items = state.span(&scan.span);
                if reverse {
                    page(items.rev(), limit, bytes, keys_only)
                } else {
                    page(items, limit, bytes, keys_only)
                }
            }
            Want::Step(keys) => step(&state, &scan.span, keys, cursor_before(&scan.span), None),
            Want::BudgetedStep { keys, previous, budget } => {
                step(&state, &scan.span, keys, previous, Some(budget))
            }
            Want::Cursor(cursor) => match ScanPosition::of(cursor) {
                Some(position) if state.level >= ATOMIC_FLUSHES => Found::Position(position),
                position => sample(position.map(|position| position.last), 1),
            },
            Want::Names { database, ref pattern, bytes } => {
                let pattern = KeyPattern::new(database, pattern);
                let pattern = pattern.map_err(|error| Error::BadRequest(error.into_text()))?;
                Found::Names(matching_names(&state, &pattern, bytes, deadline).await?)
            }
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
        Found::Count(_) => has_due_keys(scan, state, now),
        Found::Page { items, .. } => items.iter().any(|item| state.is_expiring(&item.key, now)),
        Found::Sample(Some(key), _) => scan.want == Want::Random && state.is_expiring(key, now),
        Found::Sample(None, _) | Found::Statistics(_) | Found::Position(_) | Found::Names(_) => {
            false
        }
    }
}

/// Whether any key that a scan covers is due by `now`, although the log doesn't say so yet.
fn has_due_keys(scan: &Scan, state: &State, now: TimestampMs) -> bool {
    spans_of(scan).iter().any(|span| state.expiring_key(span, now).is_some())
}

/// The keys that a scan covers. Those of database 0 lie on both sides of the other databases.
fn spans_of(scan: &Scan) -> Vec<Span> {
    match scan.want {
        Want::DatabaseSize(database) | Want::Names { database, .. } if database < DATABASES => {
            let spans = names::spans(database, b"").into_iter();
            spans.map(|span| span.within(scan.span.clone())).collect()
        }
        _ => vec![scan.span.clone()],
    }
}

/// A step of `SCAN`. Its end is saved, because the client may continue at another node.
fn step(state: &State, span: &Span, keys: u32, previous: u64, budget: Option<ScanBudget>) -> Found {
    let keys_only = true;
    let page = page(state.span(span), keys, u32::MAX, keys_only);
    if let Found::Page { items, .. } = &page
        && let Some(last) = items.last()
    {
        ScanPosition { last: last.key.clone(), budget }.share(previous);
    }
    page
}

/// The names that match a pattern; `None` if they take more than `bytes_max`.
async fn matching_names(
    state: &State,
    pattern: &KeyPattern,
    bytes_max: usize,
    deadline: Deadline,
) -> Result<Option<Names>, Error> {
    let mut found = Names::default();
    let mut bytes = 0;
    let mut steps = Steps::default();
    for span in pattern.spans() {
        for stored in state.range(&span) {
            let name = pattern.name_of(&stored.key, &mut steps);
            if let Some(name) = name.filter(|_| !stored.header.expires.has_passed(state.clock)) {
                bytes += Names::bytes_of(&name);
                found.0.push(name);
            }

            if bytes > bytes_max.min(REPLY_BYTES_MAX) {
                return Ok(None);
            }
            if steps.ends_slice() {
                if deadline.has_passed() {
                    return Err(Error::unavailable("the keys could not be listed in time"));
                }
                tokio::task::yield_now().await;
            }
        }
    }
    Ok(Some(found))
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
