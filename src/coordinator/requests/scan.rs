//! Scans and counts by scatter-gather: queries all groups in parallel and merges their results.
//!
//! Each group returns its share of the page and a little more, so the memory of a scan is limited.
//! If a group has more keys, the page ends at the last key that this group returned, because its
//! next key is unknown. So a page may be short, but no key is skipped.
//!
//! All results must come from one state of the ring, and from the same side of each flush. If the
//! ranges of a group have changed, or it shows a flush that may not have been decided when the scan
//! began, the coordinator queries all groups again (`docs/decisions/transactions.md`).

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use futures::future::try_join_all;
use sagedb_base::limits::ROUTE_PAUSE_MAX;
use sagedb_protocol::versions::ATOMIC_FLUSHES;
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::ids::Index;
use sagedb_types::kv::consistency::Consistency;
use sagedb_types::kv::scan::{DatedScan, Found, GroupScan, Listed, Names, Scan, Scanned, Want};

use crate::coordinator::dispatch::Dispatcher;
use crate::coordinator::group_view::GroupView;
use crate::retry::call::Dated;

/// The least share of a page that each group may fill, in bytes. So a page of more than 64 groups
/// may be larger than [`SCAN_PAGE_BYTES_MAX`].
const SCAN_PART_BYTES_MIN: usize = 16 * 1024;
/// How many keys more than its share of a page each group returns, because keys are never spread
/// evenly.
const SCAN_SLACK_KEYS: usize = 64;
/// The least share of a step of `SCAN` for each group, unless the whole step is smaller. A step
/// ends where the first group runs out of keys, so with one key from each, it would have only one.
const STEP_PART_KEYS_MIN: u32 = 10;

pub(crate) async fn scan(
    dispatcher: &Dispatcher,
    scan: Scan,
    deadline: Deadline,
) -> Result<Scanned, Error> {
    let mut active = dispatcher.ring.active_by(deadline).await?;
    loop {
        let Some(expected) = active.owner_since(&scan.span) else {
            active = dispatcher.ring.refresh(&active, ROUTE_PAUSE_MAX, deadline).await?;
            continue;
        };

        let groups = active.groups_of(&scan.span);
        let known: Vec<Index> =
            groups.iter().map(|group| group.scanned_index.load(Relaxed)).collect();
        let parts = ask_all(dispatcher, groups, &scan, deadline).await?;

        // If keys have moved meanwhile, the results could miss or repeat some of them.
        if parts.iter().zip(expected).any(|(dated, since)| dated.part.owner_since != since) {
            active = dispatcher.ring.refresh(&active, ROUTE_PAUSE_MAX, deadline).await?;
        } else if parts.iter().zip(known).all(|(dated, known)| dated.last_flush <= known) {
            return merge(parts.into_iter().map(|dated| dated.part).collect(), &scan.want);
        } else if deadline.hard().has_passed() {
            return Err(Error::unavailable("the keys were flushed while they were read"));
        }
    }
}

/// The replies of these groups, in their order. After too many names, the others are not asked.
async fn ask_all(
    dispatcher: &Dispatcher,
    groups: &[Arc<GroupView>],
    scan: &Scan,
    deadline: Deadline,
) -> Result<Vec<DatedScan>, Error> {
    let is_dated = groups.len() > 1
        && scan.consistency == Consistency::Linearizable
        && !matches!(scan.want, Want::Statistics | Want::Cursor(_));
    let ask = async |group: &GroupView, scan: &Scan| {
        if !is_dated || group.level() < ATOMIC_FLUSHES {
            return Ok(DatedScan {
                part: dispatcher.send(group, scan, deadline).await?,
                last_flush: 0,
            });
        }
        let dated = dispatcher.send(group, &Dated(scan), deadline).await?;
        group.scanned_index.fetch_max(dated.part.at.index, Relaxed);
        Ok::<_, Error>(dated)
    };

    let mut of_group = Scan { want: share(&scan.want, groups.len()), ..scan.clone() };
    if !matches!(scan.want, Want::Names { .. }) {
        return try_join_all(groups.iter().map(|group| ask(group, &of_group))).await;
    }

    // One group may have all names. So they are asked one after the other, each with the memory
    // that is left.
    let mut parts = Vec::new();
    for group in groups {
        let dated = ask(group, &of_group).await?;
        let (Found::Names(Some(names)), Want::Names { bytes, .. }) =
            (&dated.part.found, &mut of_group.want)
        else {
            parts.push(dated);
            break;
        };
        *bytes = bytes.saturating_sub(names.0.iter().map(|name| Names::bytes_of(name)).sum());
        parts.push(dated);
    }
    Ok(parts)
}

/// What each group is asked for. For a page, that is an even share, plus a quarter, plus
/// [`SCAN_SLACK_KEYS`]: for 1000 keys of 10 groups, 100 + 25 + 64.
fn share(want: &Want, groups: usize) -> Want {
    let groups = u32::try_from(groups.max(1)).unwrap_or(u32::MAX);
    let Want::Page { limit, bytes, reverse, keys_only } = *want else {
        let mut own = want.clone();
        if let Want::Step(keys) | Want::BudgetedStep { keys, .. } = &mut own {
            *keys = keys.div_ceil(groups).max(STEP_PART_KEYS_MIN).min(*keys);
        }
        return own;
    };

    let slack = u32::try_from(SCAN_SLACK_KEYS).unwrap_or(u32::MAX);
    let least = u32::try_from(SCAN_PART_BYTES_MIN).unwrap_or(u32::MAX);
    let even = limit.div_ceil(groups);
    let limit = even.saturating_add(even / 4).saturating_add(slack).min(limit);
    Want::Page { limit, bytes: (bytes / groups).max(least), reverse, keys_only }
}

/// Combines the results of all groups.
fn merge(parts: Vec<GroupScan>, want: &Want) -> Result<Scanned, Error> {
    // The scan lags as much as its most stale group. If one lag is unknown, so is the scan's.
    let oldest = |oldest: u64, part: &GroupScan| Some(oldest.max(part.lag_ms?));
    let lag_ms = parts.iter().try_fold(0, oldest);

    let mut at = Vec::new();
    let mut pages = Vec::new();
    let mut count = 0;
    let mut sample = (None, 0);
    let mut position = None;
    let mut names = Some(Names::default());
    let mut statistics = Vec::new();
    for part in parts {
        at.push(part.at);
        match (want, part.found) {
            (Want::Count | Want::DatabaseSize(_), Found::Count(keys)) => count += keys,
            (
                Want::Page { .. } | Want::Step(_) | Want::BudgetedStep { .. },
                Found::Page { items, more },
            ) => {
                pages.push((items, more));
            }
            (Want::Cursor(_) | Want::Random, Found::Sample(key, keys)) => {
                sample = Found::either(sample, (key, keys));
            }
            (Want::Cursor(_), Found::Position(found)) => position = Some(found),
            (Want::Names { .. }, Found::Names(found)) => match (&mut names, found) {
                (Some(names), Some(mut found)) => names.0.append(&mut found.0),
                _ => names = None,
            },
            (Want::Statistics, Found::Statistics(groups)) => statistics.extend(groups),
            _ => return Err(Error::unavailable("the reply of a shard does not match the request")),
        }
    }

    let found = match *want {
        Want::Count | Want::DatabaseSize(_) => Found::Count(count),
        Want::Names { .. } => {
            // The order must not depend on the shards. A stable sort merges their sorted runs.
            if let Some(names) = &mut names {
                names.0.sort();
            }
            Found::Names(names)
        }
        Want::Statistics => Found::Statistics(statistics),
        Want::Page { limit, bytes, reverse, .. } => {
            merge_pages(pages, (limit as usize, bytes as usize), reverse)
        }
        Want::Step(_) | Want::BudgetedStep { .. } if pages.len() == 1 => {
            let (items, more) = pages.remove(0);
            Found::Page { items, more }
        }
        Want::Step(_) | Want::BudgetedStep { .. } => {
            merge_pages(pages, (usize::MAX, usize::MAX), false)
        }
        Want::Cursor(_) | Want::Random => {
            position.map_or(Found::Sample(sample.0, sample.1), Found::Position)
        }
    };
    Ok(Scanned { at, lag_ms, found })
}

/// Merges the pages of all groups, up to the last key of the first page that is incomplete.
fn merge_pages(
    pages: Vec<(Vec<Listed>, bool)>,
    (limit, bytes): (usize, usize),
    reverse: bool,
) -> Found {
    let order = |a: &Listed, b: &Listed| {
        if reverse { b.key.cmp(&a.key) } else { a.key.cmp(&b.key) }
    };

    // Beyond the end of an incomplete page, keys of that page's group may be missing.
    let incomplete = pages.iter().filter(|(_, more)| *more);
    let end = incomplete.filter_map(|(items, _)| items.last()).min_by(|a, b| order(a, b)).cloned();

    let mut items: Vec<Listed> = pages.into_iter().flat_map(|(items, _)| items).collect();
    items.sort_by(order);
    if let Some(end) = &end {
        items.truncate(items.partition_point(|item| order(item, end).is_le()));
    }

    match Found::page(items.into_iter(), limit, bytes) {
        Found::Page { items, more } => Found::Page { items, more: more || end.is_some() },
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::collection::{btree_set, vec};
    use proptest::prelude::*;
    use sagedb_types::key::Key;
    use sagedb_types::kv::scan::Span;

    use super::*;

    fn page(keys: &BTreeSet<Key>, span: &Span, want: &Want) -> (Vec<Listed>, bool) {
        let Want::Page { limit, bytes, reverse, .. } = *want else {
            panic!("not a page: {want:?}")
        };
        let inside = |key: &&Key| {
            *span.from <= *key.as_bytes() && span.to.as_ref().is_none_or(|to| key.as_bytes() < to)
        };
        let listed = |key: &Key| Listed {
            key: key.clone(),
            value: None,
            ts: 0,
            version: 1,
            expires: None,
            page: None,
        };
        let mut items: Vec<Listed> = keys.iter().filter(inside).map(listed).collect();
        if reverse {
            items.reverse();
        }
        match Found::page(items.into_iter(), limit as usize, bytes as usize) {
            Found::Page { items, more } => (items, more),
            other => panic!("not a page: {other:?}"),
        }
    }

    proptest! {
        #[test]
        fn pages_of_all_groups_are_one_scan(
            keys in btree_set("[a-c\u{e9}]{1,6}", 0..200),
            owners in vec(0..5_usize, 200),
            groups in 1..5_usize,
            limit in 1..80_u32,
            bytes in 0..3000_u32,
            reverse: bool,
        ) {
            let mut spread = vec![BTreeSet::new(); groups];
            for (key, owner) in keys.iter().zip(owners) {
                // Some groups have many more than others.
                spread[(owner * owner) % groups].insert(Key::new(key.clone()).expect("a key"));
            }
            let mut expected: Vec<String> = keys.into_iter().collect();
            if reverse {
                expected.reverse();
            }
            let mut seen = Vec::new();
            let mut span = Span::default();
            // Without slack, so that shares run out.
            let even = limit.div_ceil(u32::try_from(groups).expect("few"));
            let want = Want::Page { limit: even, bytes, reverse, keys_only: true };
            loop {
                let pages = spread.iter().map(|keys| page(keys, &span, &want)).collect();
                let bounds = (limit as usize, bytes as usize);
                let Found::Page { items, more } = merge_pages(pages, bounds, reverse) else {
                    panic!("not a page")
                };
                prop_assert!(items.len() <= limit as usize);
                let held: usize = items.iter().map(Listed::bytes).sum();
                prop_assert!(items.len() == 1 || held <= bounds.1, "{held} bytes");
                seen.extend(items.iter().map(|item| item.key.to_string()));
                let Some(last) = items.last().filter(|_| more) else {
                    prop_assert!(!more, "only the last page can be empty");
                    break;
                };
                span = span.behind(&last.key, reverse);
            }
            prop_assert_eq!(seen, expected);
        }
    }
}
