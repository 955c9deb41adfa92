//! Installs the values of a backup.
//!
//! A large collection arrives in pages. They are collected in a staging key, so that no client sees
//! a partial collection. A second staging key has the [`Progress`].
//!
//! # Rules
//!
//! 1. The result depends on the time only by what has expired. Pages are counted by their bounds,
//!    not by the fields that are left of them.
//! 2. A retry needs no more memory than the first attempt. The first page discards what earlier
//!    attempts have staged for its key, and nothing is staged for a value that will not change.
//! 3. An expired value replaces nothing. An expired page discards the staged ones.
//! 4. After [`OpError::MissingPage`], sending all pages again succeeds.
//! 5. A request writes one log entry. The client repeats a page that needs more, and each request
//!    stages its next mutations.

use std::sync::Arc;

use keyspace::Keyspace;
use keyspace::collections::{Collection, Hash, HashMutation, PageBounds};
use keyspace::redis::error::CommandError;
use sagedb_protocol::backup::CollectionId;
use sagedb_types::clock::TimestampMs;
use sagedb_types::codec;
use sagedb_types::item::{Expiry, Item, Version};
use sagedb_types::key::Key;
use sagedb_types::kv::txn::OpError;
use sagedb_types::kv::write::{KeyWritten, Merge, Restored};
use sagedb_types::ring::hash::sha256;
use sagedb_types::value::{Data, Value};
use serde::{Deserialize, Serialize};

use crate::executor::recency;

/// The pages of a restore are deleted if no further one arrives for this long, in milliseconds.
const STAGING_TTL_MS: u64 = 10 * 60 * 1000;

/// The result of restoring one line of a backup. The inner error fails only that line. A batch
/// keeps the effects of a failed line, which change only staging keys.
type Restoration = Result<Result<KeyWritten, OpError>, CommandError>;

/// Restores a value or a page, unless the key's current value wins the merge. An identical value
/// stays, so that restoring a line is idempotent. `source` identifies the backup, or is 0.
pub(super) fn restore(
    db: &mut Keyspace<'_>,
    key: &Key,
    restored: &Restored,
    merge: Merge,
    source: u64,
) -> Restoration {
    let dates = db.context.dates;
    let ttl = restored.ttl_ms.map(|ttl_ms| Expiry::after(db.now(), ttl_ms));
    let value = dates.import_fields(restored.value.clone());
    let item = Item {
        value: value.clone(),
        ts: restored.ts.unwrap_or(db.context.ts),
        version: restored.version.unwrap_or_default(),
        expires: ttl.unwrap_or(restored.expires.map(|date| dates.deadline(date)).into()),
    };

    // An expired value replaces nothing (rule 3).
    if item.is_expired(db.now()) {
        if restored.page.is_some() {
            for staging in &staging_keys(db, key, source) {
                db.unstage(staging)?;
            }
        }
        return Ok(Err(OpError::Expired));
    }

    let result = match (restored.page, value.as_collection(), CollectionId::of(restored)) {
        (None, ..) => restore_whole(db, key, item, merge)?,
        (Some(bounds), Some(elements), Some(id)) => {
            let [collected, progress] = staging_keys(db, key, source);
            Page { key, item, elements, bounds, id, merge, collected, progress }.restore(db)?
        }
        (Some(_), ..) => Err(OpError::WrongType),
    };
    Ok(result
        .map(|written| KeyWritten { expires: written.expires.map(|at| dates.date(at)), ..written }))
}

/// Restores a value that is not split into pages.
fn restore_whole(db: &mut Keyspace<'_>, key: &Key, mut item: Item, merge: Merge) -> Restoration {
    if has_only_expired_fields(&item.value, db.now()) {
        return Ok(Err(OpError::Expired));
    }
    remove_expired_fields(db, &mut item.value, db.now())?;

    // The current value stays if it is identical, or wins the merge.
    if let Some(held) = db.item(key)? {
        db.budget.step(held.value.data.len().min(item.value.data.len()))?;
        if held.expires == item.expires && held.value == item.value {
            return Ok(Ok(restored(held.version, held.expires)));
        }
        if wins(held, &item, merge) {
            return Ok(Ok(kept(held.version, held.expires)));
        }
    }

    let expires = item.expires;
    let version = db.restore(key, item)?;

    // With only its old timestamp, the key would be evicted first.
    recency::touch(key);
    Ok(Ok(restored(version, expires)))
}

/// How far the restore of a collection is. Only leaders decode it, and they start over if they
/// can't.
#[derive(Serialize, Deserialize)]
struct Progress {
    id: CollectionId,
    merge: Merge,
    /// Where the next page starts.
    next: usize,
    plan: Plan,
}

/// What happens to the pages of a collection.
#[derive(Clone, Copy, Serialize, Deserialize)]
enum Plan {
    /// The pages are staged. The staging key has this many records, and perhaps part of the next
    /// page.
    Stage { records: usize, partial: Option<PartialPage> },
    /// So far, the pages equal those of the key's value, which has this version.
    Compare { version: Version },
    /// So far, the fields of the pages are in the key's hash, or have expired.
    CompareFields(UnmatchedFields),
    /// The pages are skipped, because the key's value has won the merge.
    Skip,
    /// The client must send all pages again. For example, the first page equalled the key's value
    /// and was not staged, but the second page differs.
    Restart,
}

/// A page of which only some mutations are staged.
#[derive(Clone, Copy, Serialize, Deserialize)]
struct PartialPage {
    /// Identifies the page. A line without a time has little else that does.
    digest: u64,
    staged: usize,
    remaining: usize,
    /// The mutations are those of the fields that had not expired by this time.
    as_of: TimestampMs,
}

/// The fields of the key's hash that no page has had yet. Fields expire during the comparison, so
/// all are counted at one time.
#[derive(Clone, Copy, Serialize, Deserialize)]
struct UnmatchedFields {
    as_of: TimestampMs,
    count: usize,
    /// Their [`Hash::deadlines_digest`]. It covers those that expire before their page arrives.
    deadlines: u64,
}

impl Plan {
    fn partial(self) -> Option<PartialPage> {
        if let Self::Stage { partial, .. } = self { partial } else { None }
    }
}

/// One page of a collection.
struct Page<'a> {
    key: &'a Key,
    /// The backup's item, with only this page as its value.
    item: Item,
    elements: &'a Collection,
    bounds: PageBounds,
    id: CollectionId,
    merge: Merge,
    /// The staging key with the earlier pages.
    collected: Key,
    /// The staging key with the [`Progress`].
    progress: Key,
}

impl Page<'_> {
    /// Processes this page. After the last page, installs the collection.
    fn restore(&self, db: &mut Keyspace<'_>) -> Restoration {
        let pending = restored(0, self.item.expires);

        // Find out how this page relates to the pages so far.
        let plan = match self.load_progress(db)? {
            // The client repeats a first page that is partly staged (rule 5).
            Some(Progress { next: 0, plan: plan @ Plan::Stage { .. }, .. })
                if self.bounds.from == 0
                    && plan.partial().is_some_and(|page| page.digest == self.elements.digest()) =>
            {
                plan
            }
            earlier if self.bounds.from == 0 => self.begin(db, earlier.map(|own| own.plan))?,
            Some(progress) if progress.next == self.bounds.from => progress.plan,
            Some(Progress { plan: Plan::Restart, .. }) => Plan::Restart,
            // A duplicate of an earlier page.
            Some(progress) if progress.next >= self.bounds.to => return Ok(Ok(pending)),
            None if self.bounds.is_last() => return self.repeat_last(db),
            Some(_) | None => return Ok(Err(OpError::MissingPage)),
        };

        let plan = self.follow(db, plan)?;
        let must_restart = matches!(plan, Plan::Restart);
        let remaining = plan.partial().map(|page| page.remaining);
        if self.bounds.is_last() && !must_restart && remaining.is_none() {
            let result = self.finish(db, plan)?;
            db.unstage(&self.collected)?;
            db.unstage(&self.progress)?;
            return Ok(result);
        }

        // Save the progress for the next request. A partly staged page must come again.
        let next = if remaining.is_some() { self.bounds.from } else { self.bounds.to };
        let progress = Progress { id: self.id, merge: self.merge, next, plan };
        let progress = Value::bytes(codec::encode(&progress));
        db.stage_value(&self.progress, progress, self.staging_expiry(db))?;

        if must_restart {
            return Ok(Err(OpError::MissingPage));
        }
        let value = remaining.and_then(|remaining| remaining.try_into().ok());
        Ok(Ok(KeyWritten { value, ..pending }))
    }

    /// The saved progress, if it belongs to the same collection and merge policy.
    fn load_progress(&self, db: &Keyspace<'_>) -> Result<Option<Progress>, CommandError> {
        let Some(item) = db.item(&self.progress)? else { return Ok(None) };
        let bytes = item.value.data.bytes();
        let decoded: Option<Progress> = codec::decode(&bytes, bytes.len()).ok();
        Ok(decoded.filter(|progress| progress.id == self.id && progress.merge == self.merge))
    }

    /// Discards the pages of earlier attempts, and chooses the plan.
    fn begin(&self, db: &mut Keyspace<'_>, earlier: Option<Plan>) -> Result<Plan, CommandError> {
        db.unstage(&self.collected)?;

        // Comparing saves the memory of a staged copy (rule 2). But after a restart, another
        // comparison could fail in the same way (rule 4).
        let may_compare = !matches!(earlier, Some(Plan::Restart));
        Ok(match db.item(self.key)? {
            Some(held)
                if may_compare && (self.resembles(held) || self.may_have_lost_fields(held)) =>
            {
                match held.value.as_hash() {
                    Some(hash) => Plan::CompareFields(UnmatchedFields {
                        as_of: db.now(),
                        count: hash.len(),
                        deadlines: hash.deadlines_digest(),
                    }),
                    None => Plan::Compare { version: held.version },
                }
            }
            Some(held) if wins(held, &self.item, self.merge) => Plan::Skip,
            Some(_) | None => Plan::Stage { records: 0, partial: None },
        })
    }

    /// Whether an item has the timestamp, expiry, type and size of the backup's collection.
    fn resembles(&self, held: &Item) -> bool {
        let shape = held.value.as_collection().map(|held| (held.kind(), held.records()));
        held.ts == self.item.ts
            && held.expires == self.item.expires
            && shape == Some((self.elements.kind(), self.bounds.of))
    }

    /// Whether an item that would be replaced may be this hash without its expired fields. Their
    /// removal changes the item's time.
    fn may_have_lost_fields(&self, held: &Item) -> bool {
        self.merge == Merge::File
            && held.expires == self.item.expires
            && held.value.as_hash().is_some_and(|held| held.len() < self.bounds.of)
    }

    /// Stages, compares or skips this page, as the plan says. Returns the plan for the next page.
    fn follow(&self, db: &mut Keyspace<'_>, plan: Plan) -> Result<Plan, CommandError> {
        let still_equal = match plan {
            Plan::Skip | Plan::Restart => return Ok(plan),
            Plan::Stage { records, .. } if records != self.staged_records(db)? => {
                return Ok(Plan::Restart);
            }
            Plan::Stage { partial, .. } => return self.stage(db, partial),
            Plan::Compare { version } => {
                if self.is_held(db, version)? {
                    Some(plan)
                } else {
                    None
                }
            }
            Plan::CompareFields(unmatched) => self.compare_fields(db, unmatched)?,
        };

        match still_equal {
            Some(plan) => Ok(plan),
            // Both values were written at the same time, so only `file` replaces the key's.
            None if self.merge != Merge::File => Ok(Plan::Skip),
            // The earlier pages were only compared, so they are not staged.
            None if self.bounds.from > 0 => Ok(Plan::Restart),
            None => self.stage(db, None),
        }
    }

    /// Stages as many mutations of this page as fit into one log entry.
    fn stage(
        &self,
        db: &mut Keyspace<'_>,
        partial: Option<PartialPage>,
    ) -> Result<Plan, CommandError> {
        // All requests for a page use the same time, so that they count the same mutations.
        let (staged, as_of) = match partial {
            Some(page) => (page.staged, page.as_of),
            None => (0, db.now()),
        };
        let mut live = self.item.value.clone();
        remove_expired_fields(db, &mut live, as_of)?;
        let live = live.as_collection().unwrap_or(self.elements);

        let (added, remaining) =
            db.stage(&self.collected, live, staged, self.staging_expiry(db))?;
        let partial = if remaining > 0 {
            let digest = self.elements.digest();
            Some(PartialPage { digest, staged: staged + added, remaining, as_of })
        } else {
            None
        };
        Ok(Plan::Stage { records: self.staged_records(db)?, partial })
    }

    /// Whether the key still has this version, and this page.
    fn is_held(&self, db: &Keyspace<'_>, version: Version) -> Result<bool, CommandError> {
        db.budget.step(self.elements.bytes())?;
        let Some(held) = db.item(self.key)? else { return Ok(false) };
        if held.version != version {
            return Ok(false);
        }

        let Some(collection) = held.value.as_collection() else { return Ok(false) };
        let (page, bounds) = collection.page(self.bounds.from);
        Ok(bounds == self.bounds && page == *self.elements)
    }

    /// The plan for the next page, unless the key's hash differs from the pages so far.
    fn compare_fields(
        &self,
        db: &Keyspace<'_>,
        UnmatchedFields { as_of, count, deadlines }: UnmatchedFields,
    ) -> Result<Option<Plan>, CommandError> {
        db.budget.step(self.elements.bytes())?;
        let mut page = self.item.value.clone();
        remove_expired_fields(db, &mut page, as_of)?;

        let Some(item) = db.item(self.key)? else { return Ok(None) };
        let Some((held, page)) = item.value.as_hash().zip(page.as_hash()) else { return Ok(None) };
        let Some(count) = count.checked_sub(page.len()) else { return Ok(None) };
        if !contains(held, page, db.now()) {
            return Ok(None);
        }

        let deadlines = deadlines.wrapping_sub(page.deadlines_digest());
        if !self.bounds.is_last() {
            return Ok(Some(Plan::CompareFields(UnmatchedFields { as_of, count, deadlines })));
        }

        // After the last page, no field of the key's hash may be left unmatched.
        if count != 0 || deadlines != 0 {
            return Ok(None);
        }
        Ok(Some(Plan::Compare { version: item.version }))
    }

    /// The result for the whole collection, after its last page.
    fn finish(&self, db: &mut Keyspace<'_>, plan: Plan) -> Restoration {
        let Item { ts, version, expires, .. } = self.item;
        if let Plan::Compare { version } = plan {
            return Ok(Ok(restored(version, expires)));
        }

        // A client may have written the key since the first page.
        let held_wins = db.item(self.key)?.is_some_and(|held| wins(held, &self.item, self.merge));
        if held_wins || matches!(plan, Plan::Skip) {
            return Ok(Ok(kept(0, expires)));
        }

        let staged = db.item(&self.collected)?;
        if staged.is_none_or(|staged| has_only_expired_fields(&staged.value, db.now())) {
            return Ok(Err(OpError::Expired));
        }

        recency::touch(self.key);
        let version = db.restore_staged(self.key, &self.collected, (ts, version, expires))?;
        Ok(Ok(restored(version, expires)))
    }

    /// Answers a last page without saved progress. The page may be a retry after a lost response.
    fn repeat_last(&self, db: &Keyspace<'_>) -> Restoration {
        Ok(match db.item(self.key)? {
            Some(held) if self.resembles(held) => Ok(restored(held.version, held.expires)),
            Some(held) if wins(held, &self.item, self.merge) => {
                Ok(kept(held.version, held.expires))
            }
            Some(_) | None => Err(OpError::MissingPage),
        })
    }

    fn staged_records(&self, db: &Keyspace<'_>) -> Result<usize, CommandError> {
        let staged = db.item(&self.collected)?.and_then(|item| item.value.as_collection());
        Ok(staged.map_or(0, Collection::records))
    }

    /// The pages of a collection that expires meanwhile expire with it.
    fn staging_expiry(&self, db: &Keyspace<'_>) -> Expiry {
        let limit = db.now().saturating_add(STAGING_TTL_MS);
        let at = self.item.expires.at().unwrap_or(limit).min(limit);
        Some(at).into()
    }
}

/// The two staging keys of a key: one for the pages, and one for the [`Progress`]. Each source has
/// its own, so that concurrent restores can't mix their pages.
fn staging_keys(db: &Keyspace<'_>, key: &Key, source: u64) -> [Key; 2] {
    let hash = sha256(key.as_bytes());
    let id = u128::from_be_bytes(hash.as_ref().first_chunk().copied().unwrap_or_default());
    let id = id ^ (u128::from(source) << u64::BITS);
    [id & !1, id | 1].map(|id| db.staging_key(key, id))
}

/// Whether the value in the cluster wins over that of the backup.
fn wins(held: &Item, saved: &Item, merge: Merge) -> bool {
    match merge {
        Merge::Cluster => true,
        Merge::File | Merge::Lost(_) => false,
        Merge::Newest => held.ts >= saved.ts,
    }
}

/// Whether a hash has all fields of a page that have not expired, with their values and deadlines.
fn contains(hash: &Hash, page: &Hash, now: TimestampMs) -> bool {
    page.iter().all(|(field, value)| {
        let at = page.expiry(field);
        let has_expired = at.is_some_and(|at| at <= now);
        has_expired || (hash.get(field) == Some(value) && hash.expiry(field) == at)
    })
}

fn has_only_expired_fields(value: &Value, now: TimestampMs) -> bool {
    value.as_hash().is_some_and(|hash| hash.count_expired(now) == hash.len())
}

fn remove_expired_fields(
    db: &Keyspace<'_>,
    value: &mut Value,
    now: TimestampMs,
) -> Result<(), CommandError> {
    let count = value.as_hash().map_or(0, |hash| hash.count_expired(now));
    if let Data::Collection(hash) = &mut value.data
        && count > 0
    {
        db.budget.afford(count)?;
        Arc::make_mut(hash).apply(&HashMutation::Expire { now, count }.into());
    }
    Ok(())
}

/// The result if the key has the value of the backup.
fn restored(version: Version, expires: Expiry) -> KeyWritten {
    KeyWritten { version, existed: false, expires: expires.at(), value: None, score: None }
}

/// The result if the value in the cluster has won.
fn kept(version: Version, expires: Expiry) -> KeyWritten {
    KeyWritten { existed: true, ..restored(version, expires) }
}
