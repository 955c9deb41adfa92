//! Ranges of sorted sets: by place, by score or by name.

use std::ops::Bound;

use crate::resp::command::Call;
use crate::resp::commands::elements::bulk;
use crate::resp::commands::elements::scored;
use crate::resp::commands::sorted_sets::{place, read};
use crate::resp::fault::Fault;
use crate::resp::reply::Reply;
use crate::resp::step::Step;
use crate::resp::values::float;
use crate::types::elements::{Elements, Kind, Limit, Part, Range, Score, Short};

/// A score, with `(` in front if it is excluded.
fn score_limit(call: &Call<'_>, at: usize) -> Result<Limit, Fault> {
    let word = call.word(at)?;
    let (score, inclusive) = match word.strip_prefix(b"(") {
        Some(score) => (score, false),
        None => (&word[..], true),
    };
    let score = float(score).and_then(Score::new);
    let score = score.ok_or_else(|| Fault::error("min or max is not a float"))?;
    Ok(Limit { score, inclusive })
}

/// The scores from the word at one place to that at another.
pub(super) fn scores(call: &Call<'_>, min: usize, max: usize) -> Result<Box<Range>, Fault> {
    Ok(Box::new(Range::Scores(score_limit(call, min)?, score_limit(call, max)?)))
}

/// The names from the word at one place to that at another: `-` and `+` for no limit, or a name
/// with `[` in front if it is included, and `(` if not.
pub(super) fn lexical(call: &Call<'_>, min: usize, max: usize) -> Result<Box<Range>, Fault> {
    let limit = |word: &[u8]| match word {
        b"-" | b"+" => Ok(Bound::Unbounded),
        [b'[', name @ ..] => Ok(Bound::Included(name.into())),
        [b'(', name @ ..] => Ok(Bound::Excluded(name.into())),
        _ => Err(Fault::error("min or max not valid string range item")),
    };
    let (min, max) = (&call.word(min)?[..], &call.word(max)?[..]);
    let (from, to) = (limit(min)?, limit(max)?);
    // No name is below the empty one.
    let to = if min == b"+" || max == b"-" { Bound::Excluded(Short::default()) } else { to };
    Ok(Box::new(Range::Names(from, to)))
}

/// What the two ends of a range mean.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum By {
    Place,
    Score,
    Name,
}

/// The options of `ZRANGE`.
#[derive(Clone, Copy)]
#[expect(clippy::struct_excessive_bools, reason = "two independent options")]
pub(super) struct Order {
    pub(super) by: By,
    pub(super) reverse: bool,
    /// Members to skip, and to show then.
    pub(super) limit: Option<(i64, i64)>,
    pub(super) with_scores: bool,
}

impl Order {
    /// The options from a place on.
    pub(super) fn of(call: &Call<'_>, mut at: usize) -> Result<Self, Fault> {
        let mut order = Self { by: By::Place, reverse: false, limit: None, with_scores: false };
        let has_options = call.is(0, "zrange") || call.is(0, "zrangestore");
        while at < call.words.len() {
            match () {
                () if has_options && call.is(at, "byscore") => order.by = By::Score,
                () if has_options && call.is(at, "bylex") => order.by = By::Name,
                () if has_options && call.is(at, "rev") => order.reverse = true,
                () if call.is(at, "withscores") && !call.is(0, "zrangestore") => {
                    order.with_scores = true;
                }
                () if call.is(at, "limit") => {
                    order.limit = Some((call.integer(at + 1)?, call.integer(at + 2)?));
                    at += 2;
                }
                () => return Err(Fault::syntax()),
            }
            at += 1;
        }
        Ok(order)
    }
}

/// The members in a range, in its order.
struct Selected {
    part: Part,
    order: Order,
}

impl Selected {
    /// The range whose ends are at this place and the next one.
    fn of(call: &Call<'_>, at: usize, order: Order) -> Result<Self, Fault> {
        let Order { by, reverse, limit, with_scores } = order;
        if limit.is_some() && by == By::Place {
            return Err(Fault::error(
                "syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX",
            ));
        }
        if with_scores && by == By::Name {
            return Err(Fault::error(
                "syntax error, WITHSCORES not supported in combination with BYLEX",
            ));
        }
        let (min, max) = if reverse && by != By::Place { (at + 1, at) } else { (at, at + 1) };
        let (skip, count) = match limit {
            None => (0, i64::MAX),
            Some((..0, _)) => (0, 0),
            Some((skip, count)) => (skip.unsigned_abs(), if count < 0 { i64::MAX } else { count }),
        };
        let count = if reverse { -count } else { count };
        let part = match by {
            By::Place => {
                let (from, to) = (call.integer(min)?, call.integer(max)?);
                // -1 is the last member, which comes first in reverse order.
                if reverse { Part::Places(!to, !from) } else { Part::Places(from, to) }
            }
            By::Score => Part::Within { range: scores(call, min, max)?, skip, count },
            By::Name => Part::Within { range: lexical(call, min, max)?, skip, count },
        };
        Ok(Self { part, order })
    }

    fn members<'a>(&self, set: &'a Elements) -> Vec<(&'a Short, f64)> {
        let mut members: Vec<_> = set.scored().collect();
        if self.order.by == By::Name {
            members.sort_unstable_by_key(|(member, _)| *member);
        }
        if self.order.reverse {
            members.reverse();
        }
        members
    }
}

pub(super) fn range(call: &Call<'_>, order: Order) -> Result<Step, Fault> {
    let selected = Selected::of(call, 2, order)?;
    read(call, selected.part.clone(), move |set| {
        let members = selected.members(&set).into_iter();
        if selected.order.with_scores {
            return Reply::Pairs(members.map(scored).collect());
        }
        Reply::Array(members.map(|(member, _)| bulk(member)).collect())
    })
}

/// `ZRANGESTORE to from min max ...`
pub(super) fn zrangestore(call: &Call<'_>) -> Result<Step, Fault> {
    let (to, from) = (call.key(1)?, call.key(2)?);
    let selected = Selected::of(call, 3, Order::of(call, 5)?)?;
    Ok(Step::draft(move |draft| {
        draft.need([&to, &from])?;
        let set = draft.part(&from, Kind::Zset, selected.part.clone())?;
        let members = selected.members(&set).into_iter();
        place(draft, &to, members.map(|(member, score)| (member.clone(), score)))
    }))
}
