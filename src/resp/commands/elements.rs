//! What the commands of hashes, lists, sets and sorted sets share.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use rand::seq::SliceRandom;
use rand::{RngExt, random, rng};

use crate::resp::command::Call;
use crate::resp::fault::Fault;
use crate::resp::glob::{self, Pattern, Steps};
use crate::resp::reply::Reply;
use crate::resp::step::{First, Step};
use crate::resp::values::{elements, float};
use crate::types::elements::{Edit, Elements, End, Kind, Part, Short, Step as Change};
use crate::types::key::Key;
use crate::types::txn::Op;
use crate::types::write::Write;

/// The most elements that a command chooses, if they may repeat.
const CHOSEN_MAX: i64 = 10_000;

/// Names of elements, and what is shown beside them.
pub(super) type Named<'a> = Vec<(&'a Short, Option<Reply>)>;

/// The word at this place.
pub(super) fn name(call: &Call<'_>, at: usize) -> Result<Short, Fault> {
    Ok(Short::from(call.word(at)?))
}

/// The words from this place on.
pub(super) fn names(call: &Call<'_>, from: usize) -> Vec<Short> {
    call.words.iter().skip(from).map(Short::from).collect()
}

pub(super) fn bulk(bytes: &Short) -> Reply {
    Reply::Bulk(bytes.to_bytes())
}

/// The bytes, or nothing.
pub(super) fn optional(bytes: Option<Short>) -> Reply {
    bytes.map_or(Reply::Nil, |bytes| bulk(&bytes))
}

/// The keys that a number announces at this place, and the place behind them.
pub(super) fn numbered(call: &Call<'_>, at: usize) -> Result<(Vec<Key>, usize), Fault> {
    let count = call.integer(at).ok().and_then(|count| usize::try_from(count).ok());
    let count = count.filter(|count| *count > 0);
    let count = count.ok_or_else(|| {
        let name = String::from_utf8_lossy(&call.words[0]).to_lowercase();
        Fault::error(if name.starts_with('z') && !name.ends_with("pop") {
            format!("at least 1 input key is needed for '{name}' command")
        } else {
            "numkeys should be greater than 0".into()
        })
    })?;
    let end = at.saturating_add(1).saturating_add(count);
    if end > call.words.len() {
        return Err(Fault::error("Number of keys can't be greater than number of args"));
    }
    Ok(((at + 1..end).map(|at| call.key(at)).collect::<Result<_, _>>()?, end))
}

/// `[COUNT count]` at the end of a command; 1 by default.
pub(super) fn count_option(call: &Call<'_>, at: usize) -> Result<u64, Fault> {
    match call.words.len().saturating_sub(at) {
        0 => Ok(1),
        2 if call.is(at, "count") => {
            let count = call.integer(at + 1).ok().and_then(|count| u64::try_from(count).ok());
            let count = count.filter(|count| *count > 0);
            count.ok_or_else(|| Fault::error("count should be greater than 0"))
        }
        _ => Err(Fault::syntax()),
    }
}

/// How long a command waits, in seconds; 0 means for ever.
pub(super) fn patience(call: &Call<'_>, at: usize) -> Result<Duration, Fault> {
    let invalid = || Fault::error("timeout is not a float or out of range");
    let seconds = float(call.word(at)?).ok_or_else(invalid)?;
    if seconds < 0.0 {
        return Err(Fault::error("timeout is negative"));
    }
    if seconds == 0.0 {
        return Ok(Duration::MAX);
    }
    Duration::try_from_secs_f64(seconds)
        .ok()
        .filter(|it| it.as_secs() < 1 << 53)
        .ok_or_else(invalid)
}

/// The elements that a command takes from a key.
#[derive(Clone, Copy)]
pub(super) struct Pop {
    pub(super) kind: Kind,
    /// The right end of a sorted set has the highest scores.
    pub(super) at: End,
    pub(super) count: u64,
}

/// Elements in the order in which they are taken, and their scores.
pub(super) type Popped = Vec<(Reply, Reply)>;

impl Pop {
    /// Takes elements from a key. `show` gets them, or `None` if the key has no value.
    pub(super) fn take(
        self,
        key: &Key,
        show: impl Fn(Option<Popped>) -> Reply + Send + Sync + 'static,
    ) -> Step {
        let part = Part::end(self.at, self.count);
        let remove = Edit { kind: self.kind, step: Change::Remove(part.clone()) };
        let ops = vec![
            Op::GetPart { key: key.clone(), part },
            Op::write(key.clone(), Write::Edit(Box::new(remove))),
        ];
        Step::txn(ops, move |results| {
            let Some(item) = results.item()? else { return Ok(show(None)) };
            let found = elements(Some(item), self.kind)?;
            let mut popped: Popped = if self.kind == Kind::Zset {
                found.scored().map(scored).collect()
            } else {
                found.members().map(|member| (bulk(member), Reply::Nil)).collect()
            };
            if self.at == End::Right {
                popped.reverse();
            }
            Ok(show(Some(popped)))
        })
    }

    /// Takes elements from the first of these keys that has some. `show` gets its name, too.
    pub(super) fn take_first(
        self,
        (call, keys): (&Call<'_>, Range<usize>),
        patience: Duration,
        show: fn(Bytes, Popped) -> Reply,
    ) -> Result<Step, Fault> {
        let steps = keys.map(|place| {
            let (key, name) = (call.key(place)?, call.word(place)?.clone());
            let pop = self.take(&key, move |popped| {
                let popped = popped.filter(|popped| !popped.is_empty());
                popped.map_or(Reply::Nil, |popped| show(name.clone(), popped))
            });
            Ok((key, pop))
        });
        let steps = steps.collect::<Result<_, Fault>>()?;
        Ok(Step::First(First { kind: self.kind, steps, patience }))
    }
}

/// `[count]` at the end of a command that takes elements.
pub(super) fn pop_count(call: &Call<'_>) -> Result<(Option<i64>, u64), Fault> {
    let count = if call.words.len() > 2 { Some(call.integer(2)?) } else { None };
    let number = u64::try_from(count.unwrap_or(1));
    let number = number.map_err(|_| Fault::error("value is out of range, must be positive"))?;
    Ok((count, number))
}

/// A member of a sorted set, and its score.
pub(super) fn scored((member, score): (&Short, f64)) -> (Reply, Reply) {
    (bulk(member), Reply::Double(score))
}

/// `HSCAN key cursor [MATCH pattern] [COUNT count] [NOVALUES]`, and the same for sets and sorted
/// sets. Returns all elements at once, as Redis does if there are few.
pub(super) fn scan(
    call: &Call<'_>,
    kind: Kind,
    list: fn(&Elements) -> Named<'_>,
) -> Result<Step, Fault> {
    let cursor = std::str::from_utf8(call.word(2)?).ok().and_then(|it| it.parse::<u64>().ok());
    cursor.ok_or_else(|| Fault::error("invalid cursor"))?;
    let (mut pattern, mut with_values, mut at) = (None, true, 3);
    while at < call.words.len() {
        match () {
            () if call.is(at, "match") => {
                glob::check(call.word(at + 1)?)?;
                pattern = Some(call.word(at + 1)?.clone());
            }
            () if call.is(at, "count") && call.integer(at + 1)? > 0 => {}
            () if call.is(at, "novalues") && kind == Kind::Hash => {
                with_values = false;
                at -= 1;
            }
            () => return Err(Fault::syntax()),
        }
        at += 2;
    }
    Ok(Step::part(call.key(1)?, kind, Part::All, move |elements| {
        let (mut steps, mut found) = (Steps::default(), Vec::new());
        let pattern = pattern.as_ref().map(|it| Pattern::new(it, &mut steps)).transpose()?;
        for (name, value) in list(&elements) {
            steps.check()?;
            if pattern.as_ref().is_none_or(|pattern| pattern.matches(name, &mut steps)) {
                found.push(bulk(name));
                found.extend(value.filter(|_| with_values));
            }
        }
        Ok(Reply::Array(vec![Reply::bulk("0"), Reply::Array(found)]))
    }))
}

/// `[count [WITHVALUES]]` of a command that chooses elements.
pub(super) fn choose(call: &Call<'_>, option: &str) -> Result<(Option<i64>, bool), Fault> {
    let with_values = match call.words.len() {
        2 | 3 => false,
        4 if call.is(3, option) => true,
        _ => return Err(Fault::syntax()),
    };
    let count = if call.words.len() > 2 { Some(call.integer(2)?) } else { None };
    if count.is_some_and(|count| count < -CHOSEN_MAX) {
        return Err(Fault::error("value is out of range"));
    }
    Ok((count, with_values))
}

/// The elements that [`show_chosen`] needs for this `count`.
pub(super) fn candidates(count: Option<i64>) -> Part {
    match count.unwrap_or(1) {
        count @ ..=CHOSEN_MAX => Part::Sample { seed: random(), count: count.unsigned_abs() },
        _ => Part::All,
    }
}

/// Chooses among the `total` elements of a key at random: one, up to `count` different ones, or, if
/// `count` is negative, that many, which may repeat. `sample` has the [`candidates`].
pub(super) fn show_chosen(
    (mut sample, total): (Vec<(Reply, Reply)>, u64),
    count: Option<i64>,
    with_values: bool,
) -> Reply {
    let Some(count) = count else { return sample.pop().map_or(Reply::Nil, |(name, _)| name) };
    sample.shuffle(&mut rng());
    let mut different = 0;
    let draws = if count < 0 { count.unsigned_abs() } else { count.unsigned_abs().min(total) };
    let chosen = (0..draws).map_while(|_| {
        // A draw repeats each earlier element with the probability 1 / `total`.
        let place = if count < 0 { rng().random_range(0..total.max(1)) } else { different };
        let place = place.min(different);
        different = different.max(place + 1);
        sample.get(usize::try_from(place).ok()?).cloned()
    });
    if with_values {
        return Reply::Pairs(chosen.collect());
    }
    Reply::Array(chosen.map(|(name, _)| name).collect())
}
