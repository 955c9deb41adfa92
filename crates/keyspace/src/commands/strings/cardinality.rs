//! The commands of [`HyperLogLog` sketches](crate::value::hyperloglog).

use std::iter;
use std::num::NonZeroUsize;
use std::ops::Range;
use std::sync::LazyLock;

use lru::LruCache;
use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_128;

use crate::Keyspace;
use crate::command::{Command, Keys};
use crate::event::KeyEvent;
use crate::item::Expiry;
use crate::key::Key;
use crate::redis::args::Args;
use crate::redis::error::{CommandError, Result};
use crate::redis::reply::Reply;
use crate::value::hyperloglog::{self, Encoding, Invalid, REGISTERS, Sketch, Update};
use crate::value::{Rope, Value};

pub(crate) const COMMANDS: &[Command] = &[
    Command::grow("pfadd", -2, Keys::FIRST, pfadd),
    Command::read("pfcount", -2, Keys::ALL, pfcount),
    Command::grow("pfmerge", -2, Keys::ALL, pfmerge),
];

/// The most counts that a process caches. Each takes about 100 bytes.
const COUNTS_MAX: NonZeroUsize = NonZeroUsize::new(8 * 1024).expect("not zero");
/// Two versions of a sketch are compared in chunks of this many bytes.
const CHUNK_BYTES: usize = 256;
/// Decoding a byte takes about as long as copying this many, which is what a budget counts.
const DECODING_COST: usize = 4;

/// Recent counts, by a hash of their keys. Redis caches a count in its string, which for us would
/// make `PFCOUNT` a write.
static COUNTS: LazyLock<Mutex<LruCache<u128, CachedCount>>> =
    LazyLock::new(|| Mutex::new(LruCache::new(COUNTS_MAX)));

/// A count holds while its string has the same [digest](Rope::digest).
#[derive(Clone, Copy)]
struct CachedCount {
    digest: u64,
    count: i64,
}

/// `PFADD key [element...]`
fn pfadd(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let key = args.key()?;
    let old = db.string(&key)?;
    let encoding = old.map_or(Ok(Encoding::Sparse), hyperloglog::check_header)?;

    // Most elements change nothing. Checking a sparse string takes as long as changing it, so
    // those checks end with the first change.
    let mut updates = Vec::new();
    for element in args.rest() {
        db.budget.step(element.len() + old.map_or(0, Rope::len))?;
        let update = Update::new(element);
        if let Some(old) = old
            && (encoding == Encoding::Dense || updates.is_empty())
            && !update.changes(old, encoding)?
        {
            continue;
        }
        updates.push(update);
    }

    match old {
        Some(_) if updates.is_empty() => return Ok(Reply::Integer(0)),
        Some(old) if encoding == Encoding::Dense => {
            let (offset, bytes) = hyperloglog::dense_splice(old, &updates);
            db.splice(&key, offset, &bytes, KeyEvent::Pfadd)?;
        }
        _ => {
            let mut new = old.map_or(hyperloglog::EMPTY.into(), Rope::contiguous).into_owned();
            for update in updates {
                db.budget.step(new.len())?;
                update.apply(&mut new)?;
            }
            store(db, &key, new)?;
        }
    }
    Ok(Reply::Integer(1))
}

/// `PFCOUNT key [key...]`
fn pfcount(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    if args.rest().len() > 1 {
        return Ok(Reply::Integer(union(db, args)?.count()));
    }

    let key = args.key()?;
    let Some(string) = db.string(&key)? else { return Ok(Reply::Integer(0)) };
    let id = xxh3_128(key.as_bytes());
    let digest = string.digest();
    if let Some(cached) = COUNTS.lock().get(&id)
        && cached.digest == digest
    {
        return Ok(Reply::Integer(cached.count));
    }

    let count = decode(db, string)?.count();
    COUNTS.lock().put(id, CachedCount { digest, count });
    Ok(Reply::Integer(count))
}

/// `PFMERGE target [source...]`
fn pfmerge(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let target = args.key_of(&args.all[1])?;
    let sketch = union(db, args)?;
    store(db, &target, sketch.to_bytes())?;
    Ok(Reply::OK)
}

fn union(db: &Keyspace<'_>, args: &mut Args<'_>) -> Result<Sketch> {
    let mut union = load(db, &args.key()?)?.unwrap_or_default();
    while !args.is_empty() {
        if let Some(sketch) = load(db, &args.key()?)? {
            union.merge(&sketch);
        }
    }
    Ok(union)
}

fn load(db: &Keyspace<'_>, key: &Key) -> Result<Option<Sketch>> {
    db.string(key)?.map(|string| decode(db, string)).transpose()
}

fn decode(db: &Keyspace<'_>, string: &Rope) -> Result<Sketch> {
    let sketch = Sketch::parse(&string.contiguous())?;
    db.budget.step(REGISTERS * DECODING_COST)?;
    Ok(sketch)
}

/// Logs only the bytes from the first change to the last one, if the length has stayed. Several
/// effects could be smaller, but a watch would get the whole sketch for each.
fn store(db: &mut Keyspace<'_>, key: &Key, new: Vec<u8>) -> Result<()> {
    let Some(old) = db.string(key)?.filter(|old| old.len() == new.len()) else {
        let expires = db.item(key)?.map_or(Expiry::NEVER, |item| item.expires);
        return db.put(key, Value::string(new), expires, KeyEvent::Pfadd).map(drop);
    };

    // As in Redis, a merge that changes nothing is a write, too.
    let changed = difference(&old.contiguous(), &new).unwrap_or(0..1);
    db.splice(key, changed.start, &new[changed], KeyEvent::Pfadd).map(drop)
}

/// The shortest range with all differences between two strings of one length.
fn difference(old: &[u8], new: &[u8]) -> Option<Range<usize>> {
    let chunks = || iter::zip(old.chunks(CHUNK_BYTES), new.chunks(CHUNK_BYTES));
    let start = chunks().position(|(old, new)| old != new)? * CHUNK_BYTES;
    let end = (chunks().rposition(|(old, new)| old != new)? + 1) * CHUNK_BYTES;

    let differs = |at: &usize| old.get(*at) != new.get(*at);
    Some((start..end).find(differs)?..(start..end).rfind(differs)? + 1)
}

impl From<Invalid> for CommandError {
    fn from(invalid: Invalid) -> Self {
        Self::Refused(String::from(match invalid {
            Invalid::Header => "WRONGTYPE Key is not a valid HyperLogLog string value.",
            Invalid::Runs => "INVALIDOBJ Corrupted HLL object detected",
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::effect::EffectOp;
    use crate::testing::TestDb;

    fn add(db: &mut TestDb, numbers: Range<usize>) -> Reply {
        let elements: Vec<_> = numbers.map(|number| number.to_string()).collect();
        db.run(&format!("pfadd sketch {}", elements.join(" ")))
    }

    #[test]
    fn a_cached_count_follows_each_change_of_its_string() {
        let mut db = TestDb::new();
        for end in [1, 2, 3, 3000, 3010] {
            assert_eq!(add(&mut db, 0..end), Reply::Integer(1));
            assert_eq!(add(&mut db, 0..end), Reply::Integer(0));
            for _ in 0..2 {
                assert_eq!(db.run("pfcount sketch"), db.run("pfcount sketch absent"));
            }
        }

        db.run("append sketch x");
        assert!(matches!(db.run("pfcount sketch"), Reply::Error(_)));
    }

    #[test]
    fn an_element_logs_only_its_register() {
        let mut db = TestDb::new();
        add(&mut db, 0..3000);
        assert!((3000..3010).any(|number| add(&mut db, number..number + 1) == Reply::Integer(1)));

        let [effect] = &db.effects[..] else { panic!("{:?}", db.effects) };
        assert!(
            matches!(&effect.op, EffectOp::Splice { data, .. } if data.len() <= 2),
            "{effect:?}"
        );
    }

    #[test]
    fn counts_stay_correct_with_more_sketches_than_the_cache_holds() {
        let mut db = TestDb::new();
        let sketches = 0..COUNTS_MAX.get() + 100;
        for number in sketches.clone() {
            db.run(&format!("pfadd sketch{number} {}", ["a", "a b", "a b c"][number % 3]));
        }

        // The way back finds the cached counts first, and then the evicted ones.
        for number in sketches.clone().chain(sketches.rev()) {
            assert_eq!(db.run(&format!("pfcount sketch{number}")), Reply::count(number % 3 + 1));
        }
        assert_eq!(COUNTS.lock().len(), COUNTS_MAX.get());
    }
}
