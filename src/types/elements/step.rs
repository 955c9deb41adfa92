//! Changes of the elements of a key.

use serde::{Deserialize, Serialize};

use crate::types::bounded::bounded;
use crate::types::elements::part::{Part, places};
use crate::types::elements::stream::{EntryId, GROUP, is_entry};
use crate::types::elements::{Content, Elements, Kind, Range, Score, Short, size_of};
use crate::types::limits::{ELEMENTS_BYTES_MAX, ELEMENTS_MAX};
use crate::types::op_error::OpError;

/// The most bytes of edits that are joined.
const JOINED_BYTES_MAX: usize = 4096;

/// The most bytes of a stream that gets another entry. The rest is for notes.
const ENTRIES_BYTES_MAX: usize = ELEMENTS_BYTES_MAX / 8 * 7;

/// A change of the elements of a key.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Edit {
    /// Their kind. A key that has none gets elements of this kind.
    pub kind: Kind,
    /// The change.
    pub step: Step,
}

/// An end of a list.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum End {
    /// Where the list begins.
    Left,
    /// Where it ends.
    Right,
}

/// What an [`Edit`] does. Its result is a number.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Step {
    /// Sets fields, or adds members with empty values. Results in the number of new ones.
    Set {
        /// The names and the values.
        #[serde(deserialize_with = "bounded::<_, _, ELEMENTS_MAX>")]
        pairs: Vec<(Short, Short)>,
        /// Whether fields that exist keep their values.
        only_new: bool,
    },
    /// Adds to the integer in a field, or to 0. Results in the sum.
    Add {
        /// The field.
        field: Short,
        /// The number to add.
        by: i64,
    },
    /// Sets scores. Results in the number of members that [`Scoring`] counts or, if it adds to a
    /// score, in the new one: see [`Score::of_result`].
    Score {
        /// The members and their scores.
        #[serde(deserialize_with = "bounded::<_, _, ELEMENTS_MAX>")]
        scores: Vec<(Short, Score)>,
        /// What happens to members that exist.
        scoring: Scoring,
    },
    /// Adds elements at an end of a list, one after another. Results in the length of the list.
    Push {
        /// The end.
        at: End,
        /// The elements.
        #[serde(deserialize_with = "bounded::<_, _, ELEMENTS_MAX>")]
        values: Vec<Short>,
    },
    /// Replaces an element of a list.
    Replace {
        /// Its place; -1 is the last one.
        place: i64,
        /// The new element.
        value: Short,
    },
    /// Adds an element beside the first one that equals `pivot`. Results in the length of the list,
    /// or in -1 if there is none.
    Insert {
        /// The side.
        at: End,
        /// The neighbour.
        pivot: Short,
        /// The new element.
        value: Short,
    },
    /// Removes elements of a list that equal `value`. Results in their number.
    RemoveEqual {
        /// The element.
        value: Short,
        /// How many: from the start, or from the end if this is negative. 0 means all.
        count: i64,
    },
    /// Removes elements. Results in their number.
    Remove(Part),
    /// Removes all elements of a list but those from one place to another. Results in the length.
    Keep(i64, i64),
}

/// How [`Step::Score`] treats members, as the options of `ZADD` say.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "the options of a command")]
pub struct Scoring {
    /// Only new members (`false`), or only those that exist (`true`).
    pub existing: Option<bool>,
    /// A member keeps its score unless the new one is greater.
    pub only_greater: bool,
    /// A member keeps its score unless the new one is less.
    pub only_less: bool,
    /// Whether the score of the only member is added to the old one.
    pub add: bool,
    /// Whether members with another score count like new ones.
    pub count_changed: bool,
}

/// What a write can add, from least to most. This decides whether there is room for it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum Growth {
    /// Nothing.
    #[default]
    Nothing,
    /// Notes about the consumers of a stream. They get some room when values get none, so that
    /// consumers can empty a stream or a server that is full.
    Notes,
    /// Values or elements.
    Values,
}

/// What an edit has done.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Edited {
    /// The result.
    pub result: i64,
    /// Whether anything is different now.
    pub has_changed: bool,
}

impl Edit {
    /// Whether the edit only sets notes of a stream.
    fn sets_notes(&self) -> bool {
        let Step::Set { pairs, .. } = &self.step else { return false };
        self.kind == Kind::Stream && !pairs.iter().any(|(name, _)| is_entry(name))
    }

    /// The name of the event that Redis sends for the change. It is empty if consumers of a stream
    /// have got or acknowledged entries: nobody waits for that.
    pub fn event(&self) -> &'static str {
        match (self.kind, &self.step) {
            (Kind::Stream, Step::Set { pairs, .. }) if self.sets_notes() => {
                // Only a new place of a group comes with the id of the last entry.
                if pairs.iter().any(|(name, _)| name.is_empty()) { "xgroup-setid" } else { "" }
            }
            (Kind::Stream, Step::Remove(Part::Names(names)))
                if !names.iter().all(|it| is_entry(it)) =>
            {
                ""
            }
            (Kind::Stream, Step::Remove(Part::Between(from, ..))) if !is_entry(from) => {
                if from.starts_with(GROUP.as_bytes()) { "xgroup-destroy" } else { "" }
            }
            (Kind::Stream, Step::Remove(Part::Pending(_))) => "",
            (Kind::Hash, Step::Set { .. }) => "hset",
            (Kind::Hash, Step::Add { .. }) => "hincrby",
            (Kind::Hash, _) => "hdel",
            (Kind::Set, Step::Set { .. }) => "sadd",
            (Kind::Set, _) => "srem",
            (Kind::Stream, Step::Set { .. }) => "xadd",
            (Kind::Stream, Step::Remove(Part::Names(_))) => "xdel",
            (Kind::Stream, _) => "xtrim",
            (Kind::Zset, Step::Score { scoring: Scoring { add: true, .. }, .. }) => "zincr",
            (Kind::Zset, Step::Score { .. }) => "zadd",
            (Kind::Zset, Step::Remove(Part::Within { range, .. })) => match **range {
                Range::Scores(..) => "zremrangebyscore",
                Range::Names(..) => "zremrangebylex",
            },
            (Kind::Zset, Step::Remove(Part::Places(..))) => "zremrangebyrank",
            (Kind::Zset, _) => "zrem",
            (Kind::List, Step::Push { at: End::Left, .. }) => "lpush",
            (Kind::List, Step::Push { .. }) => "rpush",
            (Kind::List, Step::Replace { .. }) => "lset",
            (Kind::List, Step::Insert { .. }) => "linsert",
            (Kind::List, Step::RemoveEqual { .. }) => "lrem",
            (Kind::List, Step::Keep(..)) => "ltrim",
            (Kind::List, Step::Remove(Part::Places(0, _))) => "lpop",
            (Kind::List, _) => "rpop",
        }
    }

    /// What the edit can add.
    pub fn growth(&self) -> Growth {
        match self.step {
            Step::Remove(_) | Step::Keep(..) | Step::RemoveEqual { .. } => Growth::Nothing,
            // A stream that has never had an entry is a new key, and has nothing to consume.
            Step::Set { ref pairs, .. } if self.sets_notes() && !pairs.iter().any(is_first_id) => {
                Growth::Notes
            }
            _ => Growth::Values,
        }
    }

    /// The size of all names and values in the edit, in bytes.
    pub fn bytes(&self) -> usize {
        match &self.step {
            Step::Set { pairs, .. } => pairs.iter().map(|(name, it)| size_of(name, it)).sum(),
            Step::Add { field, .. } => size_of(field, &[0; 20]),
            Step::Score { scores, .. } => scores.iter().map(|(it, _)| size_of(it, &[0; 8])).sum(),
            Step::Push { values, .. } => values.iter().map(|value| size_of(b"", value)).sum(),
            Step::Replace { value, .. } | Step::RemoveEqual { value, .. } => size_of(b"", value),
            Step::Insert { pivot, value, .. } => size_of(pivot, value),
            Step::Remove(part) => part.bytes(),
            Step::Keep(..) => 0,
        }
    }

    /// Whether the result is known without the elements that are there, and the edit always
    /// possible.
    pub fn is_blind(&self) -> bool {
        match self.step {
            Step::Push { .. } => true,
            // Nobody changes an entry of a stream.
            Step::Set { .. } => self.kind == Kind::Stream,
            _ => false,
        }
    }

    /// Whether [`Edit::passed`] can be large.
    pub fn may_pass_many(&self) -> bool {
        match self.step {
            Step::Insert { .. } | Step::RemoveEqual { .. } => true,
            Step::Remove(Part::Places(..)) => self.kind != Kind::List,
            _ => false,
        }
    }

    /// The size of the elements that the edit has to look at besides those that it changes, in
    /// bytes.
    pub fn passed(&self, elements: &Elements) -> usize {
        match &self.step {
            // Looking at an element takes a quarter of the time that copying it takes.
            Step::Insert { .. } | Step::RemoveEqual { .. } => elements.bytes / 4,
            Step::Remove(part) => elements.passed(part),
            _ => 0,
        }
    }

    /// Adds a later edit to this one, if both are of the same kind.
    pub fn join(&mut self, later: &Self) -> bool {
        if self.bytes() + later.bytes() > JOINED_BYTES_MAX {
            return false;
        }
        match (&mut self.step, &later.step) {
            (Step::Push { at, values }, Step::Push { at: other, values: more }) if at == other => {
                values.extend(more.iter().cloned());
            }
            (Step::Set { pairs, only_new: false }, Step::Set { pairs: more, only_new: false })
                if self.kind == later.kind =>
            {
                pairs.extend(more.iter().cloned());
            }
            _ => return false,
        }
        true
    }

    fn fits_kind(&self) -> bool {
        match &self.step {
            Step::Set { .. } => matches!(self.kind, Kind::Hash | Kind::Set | Kind::Stream),
            Step::Add { .. } => self.kind == Kind::Hash,
            Step::Score { .. } => self.kind == Kind::Zset,
            Step::Remove(_) => true,
            Step::Push { .. }
            | Step::Replace { .. }
            | Step::Insert { .. }
            | Step::RemoveEqual { .. }
            | Step::Keep(..) => self.kind == Kind::List,
        }
    }
}

impl Elements {
    /// Carries out a step.
    ///
    /// # Errors
    /// If it is not possible. Then nothing has changed.
    pub fn edit(&mut self, edit: &Edit) -> Result<Edited, OpError> {
        if edit.kind != self.kind() || !edit.fits_kind() {
            return Err(OpError::WrongType);
        }
        let is_entry = edit.kind == Kind::Stream && edit.growth() == Growth::Values;
        let most = if is_entry { ENTRIES_BYTES_MAX } else { ELEMENTS_BYTES_MAX };
        if self.bytes.saturating_add(edit.bytes()) <= most {
            return self.carry_out(edit);
        }
        // The edit may replace as much as it adds.
        let before = self.clone();
        let edited = self.carry_out(edit);
        if self.bytes > most {
            *self = before;
            return Err(OpError::Full);
        }
        edited
    }

    fn carry_out(&mut self, edit: &Edit) -> Result<Edited, OpError> {
        let before = self.len();
        let edited = |result, has_changed| Ok(Edited { result, has_changed });
        match &edit.step {
            Step::Set { pairs, only_new } => {
                for (name, value) in pairs {
                    if !only_new || self.get(name).is_none() {
                        self.set(name, value);
                    }
                }
                let new = self.len() - before;
                let replaces = edit.kind == Kind::Stream || edit.kind == Kind::Hash && !only_new;
                edited(number(new), new > 0 || replaces)
            }
            Step::Add { field, by } => {
                let held = self.get(field).map_or(Some(0), |held| integer(&held));
                let sum = held.ok_or(OpError::NotAnInteger)?;
                let sum = sum.checked_add(*by).ok_or(OpError::Overflow)?;
                self.set(field, &Short::from(sum.to_string().as_bytes()));
                edited(sum, true)
            }
            Step::Score { scores, scoring } => self.set_scores(scores, *scoring),
            Step::Push { at, values } => {
                for value in values {
                    self.push(*at, value);
                }
                edited(i64::try_from(self.count()).unwrap_or(i64::MAX), !values.is_empty())
            }
            Step::Remove(part) if edit.kind != Kind::List => {
                let names = self.names(part);
                let removed = names.iter().filter(|name| self.remove(name)).count();
                edited(number(removed), removed > 0)
            }
            Step::Remove(part) => {
                if let Part::Places(from, to) = part {
                    self.remove_places(*from, *to);
                }
                let removed = before - self.len();
                edited(number(removed), removed > 0)
            }
            Step::Keep(from, to) => {
                let kept = places(*from, *to, before);
                let kept = if kept.is_empty() { 0..0 } else { kept };
                (kept.end..before).for_each(|_| drop(self.pop(End::Right)));
                (0..kept.start).for_each(|_| drop(self.pop(End::Left)));
                edited(number(self.len()), self.len() < before)
            }
            Step::Replace { place, value } => {
                let Content::List(list) = &mut self.content else { return Err(OpError::WrongType) };
                let at = if *place < 0 { place.saturating_add(number(before)) } else { *place };
                let at = usize::try_from(at).ok().filter(|at| *at < before);
                let old = list.set(at.ok_or(OpError::NoSuchPlace)?, value.clone());
                self.added(b"", value);
                self.removed(b"", &old);
                edited(0, true)
            }
            Step::Insert { .. } | Step::RemoveEqual { .. } => self.edit_middle(&edit.step),
        }
    }

    /// Removes elements of a list.
    fn remove_places(&mut self, from: i64, to: i64) {
        let places = places(from, to, self.len());
        if places.start == 0 {
            return places.for_each(|_| drop(self.pop(End::Left)));
        }
        let mut after = Vec::new();
        while self.len() > places.end {
            after.extend(self.pop(End::Right));
        }
        places.for_each(|_| drop(self.pop(End::Right)));
        while let Some(value) = after.pop() {
            self.push(End::Right, &value);
        }
    }

    fn set_scores(
        &mut self,
        scores: &[(Short, Score)],
        scoring: Scoring,
    ) -> Result<Edited, OpError> {
        let Scoring { existing, only_greater, only_less, add, count_changed } = scoring;
        let old_of = |elements: &Self, member: &[u8]| Score::new(elements.score(member)?);
        let sum = |old: Score, score: Score| Score::new(old.get() + score.get());
        if add
            && let [(member, score)] = scores
            && old_of(self, member).is_some_and(|old| sum(old, *score).is_none())
        {
            return Err(OpError::NotANumber);
        }
        let (mut result, mut has_changed) = (0, false);
        for (member, score) in scores {
            let old = old_of(self, member);
            if existing.is_some_and(|existing| existing != old.is_some()) {
                continue;
            }
            let new = old.filter(|_| add).and_then(|old| sum(old, *score)).unwrap_or(*score);
            if old.is_some_and(|old| only_greater && new <= old || only_less && new >= old) {
                continue;
            }
            let changes = old != Some(new);
            if changes {
                self.set_score(member, new);
            }
            has_changed |= changes;
            result = if add {
                new.to_result()
            } else {
                result + i64::from(old.is_none() || count_changed && changes)
            };
        }
        Ok(Edited { result, has_changed })
    }

    /// Changes a list in its middle. This takes time in proportion to its length, as in Redis.
    fn edit_middle(&mut self, step: &Step) -> Result<Edited, OpError> {
        let Content::List(list) = &self.content else { return Err(OpError::WrongType) };
        let edited = |result, has_changed| Ok(Edited { result, has_changed });
        match step {
            Step::Insert { at, pivot, value } => {
                let Some(place) = list.iter().position(|held| held == pivot) else {
                    return edited(-1, false);
                };
                let mut values: Vec<Short> = list.iter().cloned().collect();
                values.insert(place + usize::from(*at == End::Right), value.clone());
                self.content = Content::List(values.into_iter().collect());
                self.added(b"", value);
                edited(number(self.len()), true)
            }
            Step::RemoveEqual { value, count } => {
                let most = usize::try_from(count.unsigned_abs()).unwrap_or(usize::MAX);
                let most = if *count == 0 { usize::MAX } else { most };
                let places = list.iter().enumerate().filter(|(_, held)| *held == value);
                let places = places.map(|(place, _)| place);
                let mut places: Vec<usize> = if *count < 0 {
                    places.rev().take(most).collect()
                } else {
                    places.take(most).collect()
                };
                if places.is_empty() {
                    return edited(0, false);
                }
                places.sort_unstable();
                let mut next = places.iter().peekable();
                let is_kept =
                    |(place, _): &(usize, &Short)| next.next_if(|it| **it == *place).is_none();
                let kept = list.iter().enumerate().filter(is_kept);
                self.content = Content::List(kept.map(|(_, held)| held.clone()).collect());
                for _ in &places {
                    self.removed(b"", value);
                }
                edited(number(places.len()), true)
            }
            _ => Err(OpError::WrongType),
        }
    }
}

/// Whether a note says that a stream has never had an entry.
fn is_first_id((name, id): &(Short, Short)) -> bool {
    name.is_empty() && EntryId::of_name(id) == Some(EntryId::default())
}

fn number(count: usize) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX)
}

/// The integer in a field, in its usual form.
fn integer(value: &[u8]) -> Option<i64> {
    let number: i64 = std::str::from_utf8(value).ok()?.parse().ok()?;
    (number.to_string().as_bytes() == value).then_some(number)
}
