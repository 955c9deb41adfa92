//! Elements behave like simple collections, whatever steps change them.

use std::collections::BTreeMap;
use std::ops::Bound::{self, Excluded, Included, Unbounded};
use std::ops::RangeBounds;

use proptest::collection::{btree_map, vec};
use proptest::prelude::*;

use super::*;
use crate::types::codec;
use crate::types::op_error::OpError;

fn short(text: &str) -> Short {
    Short::from(text.as_bytes())
}

fn texts<'a>(shorts: impl Iterator<Item = &'a Short>) -> Vec<String> {
    shorts.map(|it| String::from_utf8_lossy(it).into_owned()).collect()
}

fn end() -> impl Strategy<Value = End> {
    prop_oneof![Just(End::Left), Just(End::Right)]
}

fn name_limit() -> impl Strategy<Value = Bound<Short>> {
    let name = || "[a-c]{0,2}".prop_map(|text| short(&text));
    prop_oneof![Just(Unbounded), name().prop_map(Included), name().prop_map(Excluded)]
}

fn list_step() -> impl Strategy<Value = Step> {
    let value = || "[a-c]".prop_map(|text| short(&text));
    let place = || -6..6_i64;
    prop_oneof![
        4 => (end(), vec(value(), 1..4)).prop_map(|(at, values)| Step::Push { at, values }),
        2 => (place(), place()).prop_map(|(from, to)| Step::Remove(Part::Places(from, to))),
        1 => (place(), place()).prop_map(|(from, to)| Step::Keep(from, to)),
        1 => (place(), value()).prop_map(|(place, value)| Step::Replace { place, value }),
        1 => (end(), value(), value())
            .prop_map(|(at, pivot, value)| Step::Insert { at, pivot, value }),
        1 => (value(), -2..3_i64).prop_map(|(value, count)| Step::RemoveEqual { value, count }),
    ]
}

/// The places of a range, as Redis describes them.
fn naive_places(from: i64, to: i64, len: usize) -> impl Fn(usize) -> bool {
    let len = i64::try_from(len).expect("few");
    let place = move |at: i64| if at < 0 { at + len } else { at };
    move |at| (place(from)..=place(to)).contains(&i64::try_from(at).expect("few"))
}

/// Carries out a step on a list of texts.
fn run(list: &mut Vec<String>, step: &Step) {
    let text = |value: &Short| String::from_utf8_lossy(value).into_owned();
    let len = list.len();
    let retain = |list: &mut Vec<String>, keep: &dyn Fn(usize) -> bool| {
        let mut at = 0;
        list.retain(|_| {
            at += 1;
            keep(at - 1)
        });
    };
    match step {
        Step::Push { at: End::Left, values } => {
            for value in values {
                list.insert(0, text(value));
            }
        }
        Step::Push { values, .. } => list.extend(values.iter().map(text)),
        Step::Remove(Part::Places(from, to)) => {
            let is_in = naive_places(*from, *to, len);
            retain(list, &|at| !is_in(at));
        }
        Step::Keep(from, to) => {
            let is_in = naive_places(*from, *to, len);
            retain(list, &is_in);
        }
        Step::Replace { place, value } => {
            let is_in = naive_places(*place, *place, len);
            let held = list.iter_mut().enumerate().find(|(at, _)| is_in(*at));
            if let Some((_, held)) = held {
                *held = text(value);
            }
        }
        Step::Insert { at, pivot, value } => {
            if let Some(place) = list.iter().position(|held| *held == text(pivot)) {
                list.insert(place + usize::from(*at == End::Right), text(value));
            }
        }
        Step::RemoveEqual { value, count } => {
            let most = usize::try_from(count.unsigned_abs()).expect("few");
            for _ in 0..if *count == 0 { len } else { most } {
                let is_same = |held: &String| *held == text(value);
                let place = if *count < 0 {
                    list.iter().rposition(is_same)
                } else {
                    list.iter().position(is_same)
                };
                if let Some(place) = place {
                    list.remove(place);
                }
            }
        }
        other => panic!("{other:?} does not concern lists"),
    }
}

proptest! {
    #[test]
    fn a_list_changes_like_a_vector(steps in vec(list_step(), 1..30)) {
        let (mut list, mut model) = (Elements::new(Kind::List), Vec::new());
        for step in steps {
            let result = list.edit(&Edit { kind: Kind::List, step: step.clone() });
            run(&mut model, &step);
            let is_possible = result.is_ok() || result == Err(OpError::NoSuchPlace);
            prop_assert!(is_possible);
            prop_assert_eq!(texts(list.members()), &model[..]);
        }
        check(&list)?;
    }

    #[test]
    fn a_sorted_set_is_ordered_by_score_and_name(
        steps in vec(("[a-e]", -2..3_i32, any::<bool>()), 1..40),
        (from, to) in (-6..6_i64, -6..6_i64),
    ) {
        let (mut set, mut model) = (Elements::new(Kind::Zset), BTreeMap::new());
        for (name, score, removes) in steps {
            let step = if removes {
                model.remove(&name);
                Step::Remove(Part::Names(vec![short(&name)]))
            } else {
                model.insert(name.clone(), score);
                let score = Score::new(score.into()).expect("a number");
                Step::Score { scores: vec![(short(&name), score)], scoring: Scoring::default() }
            };
            set.edit(&Edit { kind: Kind::Zset, step }).expect("possible");
        }
        check(&set)?;
        let mut ordered: Vec<_> = model.iter().collect();
        ordered.sort_by_key(|(name, score)| (**score, *name));
        let names = |ordered: Vec<(&String, &i32)>| -> Vec<String> {
            ordered.into_iter().map(|(name, _)| name.clone()).collect()
        };
        prop_assert_eq!(texts(set.members()), names(ordered.clone()));
        for (rank, (name, _)) in ordered.iter().enumerate() {
            prop_assert_eq!(set.part(&Part::Rank(short(name))).rank(), rank as u64);
        }

        let is_in = naive_places(from, to, ordered.len());
        let placed = ordered.iter().enumerate().filter(|(at, _)| is_in(*at)).map(|(_, it)| *it);
        let part = set.part(&Part::Places(from, to));
        prop_assert_eq!(texts(part.members()), names(placed.collect()));
        prop_assert_eq!(part.count(), ordered.len() as u64);
    }

    #[test]
    fn a_range_has_the_members_between_its_limits(
        model in btree_map("[a-c]{0,4}", -2..3_i32, 0..120),
        (min, max) in ((-3..4_i32, any::<bool>()), (-3..4_i32, any::<bool>())),
        (from, to) in (name_limit(), name_limit()),
        (skip, count) in (0..20_usize, -40..40_i64),
    ) {
        let score = |score: i32| Score::new(score.into()).expect("a number");
        let mut set = Elements::new(Kind::Zset);
        let scores = model.iter().map(|(name, it)| (short(name), score(*it))).collect();
        let step = Step::Score { scores, scoring: Scoring::default() };
        set.edit(&Edit { kind: Kind::Zset, step }).expect("possible");

        let bound = |(it, inclusive)| if inclusive { Included(it) } else { Excluded(it) };
        let scored = model.iter().filter(|(_, it)| (bound(min), bound(max)).contains(*it));
        let mut scored: Vec<_> = scored.collect();
        scored.sort_by_key(|(name, score)| (**score, *name));
        let scored: Vec<Short> = scored.into_iter().map(|(name, _)| short(name)).collect();
        let limits = (from.clone(), to.clone());
        let named = model.keys().map(|name| short(name)).filter(|name| limits.contains(name));
        let limit = |(it, inclusive)| Limit { score: score(it), inclusive };
        for (range, all) in [
            (Range::Scores(limit(min), limit(max)), scored),
            (Range::Names(from, to), named.collect()),
        ] {
            let range = Box::new(range);
            prop_assert_eq!(set.part(&Part::Number(range.clone())).rank(), all.len() as u64);
            let skipped = skip.min(all.len());
            let rest = if count < 0 { &all[..all.len() - skipped] } else { &all[skipped..] };
            let most = usize::try_from(count.abs()).expect("few").min(rest.len());
            let expected = if count < 0 { &rest[rest.len() - most..] } else { &rest[..most] };
            prop_assert_eq!(set.names(&Part::Within { range, skip: skip as u64, count }), expected);
        }
    }

    #[test]
    fn a_hash_changes_like_a_map(steps in vec(("[a-e]", "[x-z]{0,20}", 0..3), 1..40)) {
        let (mut hash, mut model) = (Elements::new(Kind::Hash), BTreeMap::new());
        for (name, value, choice) in steps {
            let step = if choice == 0 {
                model.remove(&name);
                Step::Remove(Part::Names(vec![short(&name)]))
            } else {
                let only_new = choice == 1;
                if !only_new || !model.contains_key(&name) {
                    model.insert(name.clone(), value.clone());
                }
                Step::Set { pairs: vec![(short(&name), short(&value))], only_new }
            };
            hash.edit(&Edit { kind: Kind::Hash, step }).expect("possible");
        }
        let fields = hash.fields().map(|(name, value)| texts([name, value].into_iter()));
        let expected = model.into_iter().map(|(name, value)| vec![name, value]);
        prop_assert!(fields.eq(expected));
        check(&hash)?;
    }
}

/// The size and the hash are those of the same elements made at once, and the encodings keep all.
fn check(elements: &Elements) -> Result<(), TestCaseError> {
    let encoded = codec::encode(elements);
    prop_assert!(encoded.len() <= elements.bytes() + 16);
    let decoded: Elements = codec::decode(&encoded, usize::MAX).expect("the same");
    prop_assert_eq!(&decoded, elements);
    let mut json = Vec::new();
    elements.render(&mut json);
    let json = String::from_utf8(json).expect("text");
    prop_assert_eq!(&Elements::parse(elements.kind(), &json).expect("the same"), elements);
    Ok(())
}

#[test]
fn every_member_is_as_likely_to_be_in_a_sample() {
    let mut set = Elements::new(Kind::Set);
    for number in 0..10 {
        set.set(&short(&number.to_string()), &Short::default());
    }
    let mut chosen = BTreeMap::new();
    for seed in 0..10_000 {
        let sample = texts(set.part(&Part::Sample { seed, count: 3 }).members());
        assert_eq!(sample.len(), 3);
        for member in sample {
            *chosen.entry(member).or_insert(0) += 1;
        }
    }
    assert!(chosen.values().all(|times| (2_850..3_150).contains(times)), "{chosen:?}");
    assert_eq!(set.part(&Part::Sample { seed: 1, count: u64::MAX }), set);
}

#[test]
fn a_stream_keeps_its_last_id_and_its_groups() {
    let mut stream = Elements::new(Kind::Stream);
    let mut edit = |step| stream.edit(&Edit { kind: Kind::Stream, step }).expect("possible").result;
    let id = |ms| EntryId { ms, number: 0 }.to_name();
    let note = |name: &str| short(&format!("{GROUP}{name}"));
    let mut pairs: Vec<_> = (1..4).map(|ms| (id(ms), pack(&["field", "\u{1}"]))).collect();
    pairs.extend([(Short::default(), id(3)), (note("1:a"), pack(&["2-0", ""]))]);
    assert_eq!(edit(Step::Set { pairs, only_new: false }), 3, "notes don't count");
    let pairs = vec![(note("1:a#2"), pack(&["ann"])), (note("1:b"), pack(&["3-0"]))];
    edit(Step::Set { pairs, only_new: false });
    assert_eq!(edit(Step::Remove(Part::Places(-1, -1))), 1);
    check(&stream).expect("the same");
    assert_eq!((stream.count(), stream.last_id()), (2, EntryId::of_name(&id(3))));
    let part = stream.part(&Part::Between(note("1:a"), note("1:a~"), i64::MAX));
    assert_eq!((part.count(), part.notes().count()), (2, 2));
    assert_eq!(stream.part(&Part::Rank(id(1))).rank(), 1);
    assert!(!stream.part(&Part::Small).is_part());

    // A copy without the notes must not count as the whole stream.
    let pairs = vec![(note("1:a/ann"), pack(&["x".repeat(20_000)]))];
    stream
        .edit(&Edit { kind: Kind::Stream, step: Step::Set { pairs, only_new: false } })
        .expect("set");
    stream
        .edit(&Edit { kind: Kind::Stream, step: Step::Remove(Part::Places(0, -1)) })
        .expect("removed");
    assert!(stream.is_empty() && stream.part(&Part::Small).is_part());
}

#[test]
fn elements_of_another_kind_and_impossible_steps_change_nothing() {
    let mut hash = Elements::new(Kind::Hash);
    let set = |name: &str, value: &str| Step::Set {
        pairs: vec![(short(name), short(value))],
        only_new: false,
    };
    hash.edit(&Edit { kind: Kind::Hash, step: set("a", "x") }).expect("set");
    let before = hash.clone();
    let add = |by| Step::Add { field: short("a"), by };
    for (kind, step, error) in
        [(Kind::Set, set("a", ""), OpError::WrongType), (Kind::Hash, add(1), OpError::NotAnInteger)]
    {
        assert_eq!(hash.edit(&Edit { kind, step }), Err(error));
        assert_eq!(hash, before);
    }
    hash.edit(&Edit { kind: Kind::Hash, step: set("a", &i64::MAX.to_string()) }).expect("set");
    let sum = hash.edit(&Edit { kind: Kind::Hash, step: add(1) });
    assert_eq!(sum, Err(OpError::Overflow));
}
