//! The commands of [`HyperLogLog` sketches](crate::encoding::hyperloglog).

use std::iter;

use crate::Keyspace;
use crate::command::{Command, Keys};
use crate::encoding::hyperloglog::{Invalid, Sketch};
use crate::event::KeyEvent;
use crate::item::Expiry;
use crate::key::Key;
use crate::redis::args::Args;
use crate::redis::error::{CommandError, Result};
use crate::redis::reply::Reply;
use crate::value::Value;

pub(crate) const COMMANDS: &[Command] = &[
    Command::grow("pfadd", -2, Keys::FIRST, pfadd),
    Command::read("pfcount", -2, Keys::ALL, |db, args| {
        Ok(Reply::Integer(union(db, args)?.count()))
    }),
    Command::grow("pfmerge", -2, Keys::ALL, pfmerge),
];

/// `PFADD key [element...]`
fn pfadd(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let key = args.key()?;
    let held = load(db, &key)?;

    let mut has_changed = held.is_none();
    let mut sketch = held.unwrap_or_default();
    for element in args.rest() {
        db.budget.step(element.len())?;
        has_changed |= sketch.add(element);
    }

    if has_changed {
        store(db, &key, &sketch)?;
    }
    Ok(Reply::count(has_changed))
}

/// `PFMERGE target [source...]`
fn pfmerge(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let target = args.key_of(&args.all[1])?;
    let sketch = union(db, args)?;
    store(db, &target, &sketch)?;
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
    let Some(string) = db.string(key)? else { return Ok(None) };
    db.budget.step(string.len())?;
    let sketch = Sketch::parse(&string.contiguous()).map_err(|invalid| {
        CommandError::Refused(String::from(match invalid {
            Invalid::Header => "WRONGTYPE Key is not a valid HyperLogLog string value.",
            Invalid::Runs => "INVALIDOBJ Corrupted HLL object detected",
        }))
    })?;
    db.budget.step(sketch.registers().len())?;
    Ok(Some(sketch))
}

/// Logs only the bytes from the first change to the last one, if the length has stayed.
fn store(db: &mut Keyspace<'_>, key: &Key, sketch: &Sketch) -> Result<()> {
    let new = sketch.to_bytes();
    let item = db.item(key)?;
    let Some(old) = item.map(|item| item.value.data.bytes()).filter(|old| old.len() == new.len())
    else {
        let expires = item.map_or(Expiry::NEVER, |item| item.expires);
        return db.put(key, Value::string(new), expires, KeyEvent::Pfadd).map(drop);
    };

    let differs = || iter::zip(&old[..], &new).map(|(old, new)| old != new);
    let first = differs().position(|differs| differs).unwrap_or(0);
    let last = differs().rposition(|differs| differs).unwrap_or(0);
    db.splice(key, first, &new[first..=last], KeyEvent::Pfadd).map(drop)
}
