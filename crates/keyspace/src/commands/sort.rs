//! `SORT`: the elements of a list, a set or a sorted set, in another order.
//!
//! Text is ordered by its bytes, as by a Redis in the `C` locale.

use std::borrow::Cow;
use std::cmp::Ordering;

use memchr::{memchr, memmem};

use crate::Keyspace;
use crate::collections::list::End;
use crate::collections::{Collection, CollectionType, Hash, List};
use crate::command::{Access, Command, Keys};
use crate::encoding::number;
use crate::event::KeyEvent;
use crate::key::Key;
use crate::limits::KEY_BYTES_MAX;
use crate::redis::args::Args;
use crate::redis::error::{CommandError, Result};
use crate::redis::names;
use crate::redis::reply::Reply;
use crate::value::Data;

pub(super) const COMMANDS: &[Command] = &[
    Command::grow("sort", -2, Keys::FIRST, |db, args| sort(db, args, Access::Grow)),
    Command::read("sort_ro", -2, Keys::FIRST, |db, args| sort(db, args, Access::Read)),
];

/// `SORT key [BY pattern] [LIMIT offset count] [GET pattern ...] [ASC|DESC] [ALPHA] [STORE key]`
fn sort(db: &mut Keyspace<'_>, args: &mut Args<'_>, access: Access) -> Result<Reply> {
    let key = args.key()?;
    let options = SortOptions::parse(args, access)?;

    let elements = options.select(db, &key)?;
    let values = elements
        .into_iter()
        .flat_map(|element| options.gets.iter().map(move |pattern| (pattern, element)))
        .map(|(pattern, element)| {
            let value = pattern.lookup(db, element)?;
            db.budget.reserve(value.as_deref().map_or(0, <[u8]>::len)).map(|()| value)
        });

    let Some(target) = &options.store else {
        let reply = |value: Cow<'_, [u8]>| Reply::Bulk(value.into_owned().into());
        let replies = values.map(|value| Ok(value?.map_or(Reply::Nil, reply)));
        return replies.collect::<Result<_>>().map(Reply::Array);
    };

    let list: List = values.map(|value| Ok(value?.unwrap_or_default())).collect::<Result<_>>()?;
    let count = list.len();
    db.store(target, list, KeyEvent::Sortstore)?;
    Ok(Reply::count(count))
}

struct SortOptions<'a> {
    /// Where the weights are. `None` keeps the order of the collection.
    by: Option<SortPattern<'a>>,
    offset: usize,
    count: usize,
    /// Never empty.
    gets: Vec<SortPattern<'a>>,
    /// `DESC` starts at the right end of the ascending order.
    from: End,
    is_alpha: bool,
    store: Option<Key>,
}

impl<'a> SortOptions<'a> {
    fn parse(args: &mut Args<'a>, access: Access) -> Result<Self> {
        let mut options = Self {
            by: Some(SortPattern::Element),
            offset: 0,
            count: usize::MAX,
            gets: Vec::new(),
            from: End::Left,
            is_alpha: false,
            store: None,
        };

        while !args.is_empty() {
            if args.option("asc") {
                options.from = End::Left;
            } else if args.option("desc") {
                options.from = End::Right;
            } else if args.option("alpha") {
                options.is_alpha = true;
            } else if args.rest().len() > 2 && args.option("limit") {
                options.offset = args.integer()?.try_into().unwrap_or(0);
                options.count = args.integer()?.try_into().unwrap_or(usize::MAX);
            } else if args.option("by") {
                // A pattern without `*` turns sorting off, even if another `BY` follows.
                let by = SortPattern::parse(args)?;
                options.by = options.by.and(matches!(by, SortPattern::Key { .. }).then_some(by));
            } else if args.option("get") {
                options.gets.push(SortPattern::parse(args)?);
            } else if access != Access::Read && args.option("store") {
                options.store = Some(args.key()?);
            } else {
                return Err(CommandError::syntax());
            }
        }

        if options.gets.is_empty() {
            options.gets.push(SortPattern::Element);
        }
        Ok(options)
    }

    /// The elements within the limit, in their final order.
    fn select<'d>(&self, db: &'d Keyspace<'_>, key: &Key) -> Result<Vec<&'d [u8]>> {
        let Some(item) = db.item(key)? else { return Ok(Vec::new()) };
        let collection = item.value.as_collection().ok_or_else(CommandError::wrong_type)?;

        // A set has no order to reverse. Redis sorts it as text if the result is stored.
        let is_unordered = matches!(collection, Collection::Set(_)) && self.store.is_none();
        let from = if is_unordered { End::Left } else { self.from };
        let ranks = match (&self.by, from) {
            (Some(_), _) => 0..usize::MAX,
            (None, End::Left) => self.offset..usize::MAX,
            (None, End::Right) => 0..collection.len().saturating_sub(self.offset),
        };
        let elements: Box<dyn DoubleEndedIterator<Item = _>> = match collection {
            Collection::List(list) => Box::new(list.range(ranks)),
            Collection::SortedSet(set) => Box::new(set.range(ranks).map(|(member, _)| member)),
            Collection::Set(set) => Box::new(set.range(ranks)),
            _ => return Err(CommandError::wrong_type()),
        };

        let Some(by) = &self.by else { return self.limit(db, from.walk(elements)) };
        let weigh = |element: &'d [u8]| Ok((self.weigh(db, by.lookup(db, element)?)?, element));
        let mut weighted: Vec<_> = elements.map(weigh).collect::<Result<_>>()?;
        weighted.sort_by(|(one, element), (other, other_element)| {
            let mut order = one.partial_cmp(other).unwrap_or(Ordering::Equal);
            if !self.is_alpha {
                order = order.then_with(|| element.cmp(other_element));
            }
            if self.from == End::Left { order } else { order.reverse() }
        });
        self.limit(db, weighted.into_iter().skip(self.offset).map(|(_, element)| element))
    }

    fn weigh<'d>(&self, db: &Keyspace<'_>, value: Option<Cow<'d, [u8]>>) -> Result<Weight<'d>> {
        // Sorting can't be interrupted. Reserving the weights bounds the bytes that it compares.
        db.budget.reserve(value.as_deref().map_or(0, <[u8]>::len))?;
        match value {
            _ if self.is_alpha => Ok(Weight::Text(value)),
            None => Ok(Weight::Number(0.0)),
            Some(text) => number::float(&text).map(Weight::Number).ok_or_else(|| {
                CommandError::error("One or more scores can't be converted into double")
            }),
        }
    }

    fn limit<T>(&self, db: &Keyspace<'_>, items: impl Iterator<Item = T>) -> Result<Vec<T>> {
        items.take(self.count).map(|item| db.budget.step(0).map(|()| item)).collect()
    }
}

/// What an element is sorted by. A number is never `NaN`.
#[derive(PartialEq, PartialOrd)]
enum Weight<'a> {
    Number(f64),
    Text(Option<Cow<'a, [u8]>>),
}

/// The argument of `BY` or `GET`: where the value for an element is.
enum SortPattern<'a> {
    /// `#`: the element itself.
    Element,
    /// Without `*`: no value.
    Constant,
    /// `prefix*suffix` for a string, or `prefix*suffix->field` for a field of a hash. The element
    /// replaces `*`.
    Key { database: u8, prefix: &'a [u8], suffix: &'a [u8], field: Option<&'a [u8]> },
}

impl<'a> SortPattern<'a> {
    fn parse(args: &mut Args<'a>) -> Result<Self> {
        let text = &args.bytes()?[..];
        let Some(star) = memchr(b'*', text) else {
            return Ok(if text == b"#" { Self::Element } else { Self::Constant });
        };

        let prefix = &text[..star];
        let rest = &text[star + 1..];
        let (suffix, field) = match memmem::find(rest, b"->") {
            Some(arrow) if arrow + 2 < rest.len() => (&rest[..arrow], Some(&rest[arrow + 2..])),
            _ => (rest, None),
        };
        Ok(Self::Key { database: args.database, prefix, suffix, field })
    }

    /// The value for an element. A key of another type, or an invalid one, has none.
    fn lookup<'d>(&self, db: &'d Keyspace<'_>, element: &'d [u8]) -> Result<Option<Cow<'d, [u8]>>> {
        let &Self::Key { database, prefix, suffix, field } = self else {
            return Ok(matches!(self, Self::Element).then_some(element.into()));
        };

        let name = [prefix, element, suffix];
        if name.iter().map(|part| part.len()).sum::<usize>() > KEY_BYTES_MAX {
            return Ok(None);
        }
        let Ok(key) = names::key(database, &name.concat()) else { return Ok(None) };

        db.budget.step(field.map_or(0, <[u8]>::len))?;
        Ok(match (db.item(&key)?.map(|item| &item.value.data), field) {
            (Some(Data::String(string)), None) => Some(string.contiguous()),
            (Some(Data::Collection(collection)), Some(field)) => {
                Hash::of(collection).and_then(|hash| hash.get(field)).map(Cow::Borrowed)
            }
            _ => None,
        })
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::redis::error::Abort;
    use crate::testing::TestDb;

    #[test]
    fn patterns_sort_and_fetch_by_fields_of_hashes() {
        let mut db = TestDb::new();
        for command in ["sadd s a b c", "hset u:a age 30 name ann", "hset u:b age 4 name bob"] {
            db.run(command);
        }
        let names = vec![Reply::bulk("ann"), Reply::bulk("bob"), Reply::Nil];
        assert_eq!(db.run("sort_ro s by u:*->age get u:*->name desc"), Reply::Array(names));
        assert_eq!(db.run("sort s alpha limit 1 5 store l"), Reply::Integer(2));
        assert_eq!(db.events(), ["sortstore"]);
        assert_eq!(db.run("sort absent store l"), Reply::Integer(0));
        assert_eq!(db.events(), ["del"]);
    }

    #[test]
    fn only_values_within_the_limit_are_fetched() {
        let mut db = TestDb::new();
        db.run(&format!("rpush l{}", " 1".repeat(100)));
        db.call(&["hset".into(), "h1".into(), "f".into(), Bytes::from(vec![0; 1 << 20])]);
        assert!(matches!(db.run("sort l get h*->f limit 0 1"), Reply::Array(_)));
        for command in ["sort l get h*->f", "sort l get h*->f store m", "sort l by h*->f alpha"] {
            assert_eq!(db.run(command), Reply::Error(Abort::ReplyLimit.to_string()), "{command}");
        }
    }

    #[test]
    fn an_offset_without_sorting_counts_from_either_end() {
        let mut db = TestDb::new();
        db.run("rpush l c a d b e");
        for (options, expected) in
            [("1 2", "ad"), ("1 2 desc", "bd"), ("4 9 desc", "c"), ("6 1", "")]
        {
            let expected = Reply::Array(expected.chars().map(Reply::bulk).collect());
            assert_eq!(db.run(&format!("sort l by nosort limit {options}")), expected, "{options}");
        }
    }
}
