//! Any mutations leave a stream that survives both encodings.

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::{option, sample};

use super::*;
use crate::collections::{Collection, Patch, content_bytes};

fn number() -> impl Strategy<Value = u64> {
    sample::select(&[0, 1, 2, 3, u64::MAX - 1][..])
}

fn id() -> impl Strategy<Value = EntryId> {
    (number(), number()).prop_map(|(ms, sequence)| EntryId { ms, sequence })
}

fn name() -> impl Strategy<Value = Element> {
    sample::select(vec![&b""[..], b"\"a", &[0xff; 200]]).prop_map(Element::from)
}

fn group_mutation() -> impl Strategy<Value = GroupMutation> {
    let position = || {
        (id(), option::of(number()))
            .prop_map(|(last_delivered, entries_read)| Position { last_delivered, entries_read })
    };
    let activity = || {
        (number(), option::of(number()))
            .prop_map(|(seen_time, active_time)| Activity { seen_time, active_time })
    };
    let delivery = (number(), number()).prop_map(|(time, count)| Delivery { time, count });
    let released = (id(), number(), number()).prop_map(|(id, order, count)| ReleasedEntry {
        id,
        order,
        count,
    });
    prop_oneof![
        position().prop_map(GroupMutation::SetPosition),
        (name(), activity(), 0..4_usize, position()).prop_map(
            |(consumer, activity, pending, position)| {
                GroupMutation::Deliver { consumer, activity, pending, position }
            }
        ),
        (name(), activity(), vec((id(), delivery), 0..6)).prop_map(
            |(consumer, activity, claimed)| GroupMutation::SetConsumer {
                consumer,
                activity,
                claimed
            }
        ),
        vec(released, 0..4).prop_map(GroupMutation::Release),
        name().prop_map(GroupMutation::DeleteConsumer),
        vec(id(), 0..6).prop_map(GroupMutation::Acknowledge),
    ]
}

fn idmp_mutation() -> impl Strategy<Value = IdmpMutation> {
    let entry =
        || (id(), name(), name()).prop_map(|(id, producer, iid)| IdmpEntry { id, producer, iid });
    let settings = number().prop_map(|added| Idempotency { added, ..Idempotency::default() });
    prop_oneof![
        4 => entry().prop_map(IdmpMutation::Insert),
        1 => entry().prop_map(IdmpMutation::Remove),
        1 => (0..3_usize).prop_map(IdmpMutation::Expire),
        1 => settings.prop_map(IdmpMutation::Configure),
    ]
}

fn mutation() -> impl Strategy<Value = StreamMutation> {
    prop_oneof![
        6 => (id(), name(), name()).prop_map(|(id, field, value)| {
            StreamMutation::Add(id, Fields::new(&[&*field, &*value]).unwrap())
        }),
        1 => (0..4_usize).prop_map(StreamMutation::Trim),
        1 => vec(id(), 0..6).prop_map(StreamMutation::Delete),
        1 => (id(), id(), number()).prop_map(|(last_id, max_deleted_id, entries_added)| {
            StreamMutation::SetMetadata(Metadata { last_id, max_deleted_id, entries_added })
        }),
        8 => (name(), group_mutation()).prop_map(|(name, it)| StreamMutation::Group(name, it)),
        4 => idmp_mutation().prop_map(StreamMutation::Idmp),
        1 => name().prop_map(StreamMutation::DestroyGroup),
    ]
}

fn json(stream: &Stream) -> String {
    let mut json = Vec::new();
    stream.render_json(&mut json);
    String::from_utf8(json).unwrap()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn a_stream_and_its_summary_survive_encoding(mutations in vec(mutation(), 0..40)) {
        let mut stream = Stream::default();
        for mutation in &mutations {
            prop_assert!(postcard::to_stdvec(mutation).unwrap().len() <= mutation.bytes());
            let before = stream.clone();
            stream.apply(mutation);
            prop_assert_eq!(before == stream, before.summary() == stream.summary());
            let whole = Collection::from(stream.clone());
            let encoded = postcard::to_stdvec(&whole).unwrap();
            prop_assert!(encoded.len() <= content_bytes(stream.summary()));
            prop_assert_eq!(postcard::from_bytes::<Collection>(&encoded).unwrap(), whole);
        }
        prop_assert_eq!(Stream::parse_json(&json(&stream)).unwrap(), stream);
    }

    #[test]
    fn a_patch_turns_any_stream_into_any_other(
        mutations in [vec(mutation(), 0..30), vec(mutation(), 0..30)],
        is_derived: bool,
    ) {
        let mut old = Stream::default();
        mutations[0].iter().for_each(|mutation| old.apply(mutation));
        let mut new = if is_derived { old.clone() } else { Stream::default() };
        mutations[1].iter().for_each(|mutation| new.apply(mutation));
        let mut old = Collection::from(old);
        let new = Collection::from(new);
        Patch::between(&old, &new).unwrap().flatten().for_each(|mutation| old.apply(&mutation));
        prop_assert_eq!(old, new);
    }
}

#[test]
fn json_with_only_entries_stays_as_it_is() {
    for text in ["[]", r#"[["1-0",["a","b"]],["1-1",["c","d","e","f"]]]"#] {
        assert_eq!(json(&Stream::parse_json(text).unwrap()), text);
    }
}

#[test]
fn inconsistent_json_is_refused() {
    let group = r#"["group",["name","g","last-delivered-id","0-0","entries-read",""]]"#;
    let ann = r#"["consumer",["name","ann","seen-time","1","active-time",""]]"#;
    let pending = r#"["pending",["id","1-0","delivery-time","1","delivery-count","1"]]"#;
    assert!(Stream::parse_json(&format!("[{group},{ann},{pending}]")).is_ok());
    for pairs in [
        r#"["0-0",["a","b"]]"#,
        r#"["1-0",["a"]]"#,
        r#"["1-0",["a","b"]],["1-0",["a","b"]]"#,
        ann,
        &format!("{group},{group}"),
        &format!("{group},{ann},{pending},{},{pending}", ann.replace("ann", "bob")),
    ] {
        assert!(Stream::parse_json(&format!("[{pairs}]")).is_err(), "{pairs}");
    }
}
