//! Properties of envelopes, names and retention.

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::Index as Sample;
use sagedb_types::ids::GroupId;

use super::catalog::chains;
use super::deletions::Deletions;
use super::envelope::{ArchiveKey, open, seal};
use super::errors::redact;
use super::names::{ArchiveObject, ObjectName, SegmentName, SnapshotName, Timeline};
use super::retention::{self, obsolete};
use super::segment;

/// An archive with one step per unit of time: segments, watermarks, snapshots, new timelines,
/// holes, and snapshots that lack their part.
fn history(steps: &[u8]) -> Vec<ArchiveObject> {
    let mut timeline = Timeline { group: GroupId(1), id: 0 };
    let mut next = 1;
    let mut names = Vec::new();
    for (time, step) in (1..).zip(steps) {
        let snapshot = SnapshotName { timeline, next, time, id: time, parts: 1, level: 2 };
        match step {
            0 => timeline.id = time,
            1 => next += 1,
            2 => names.push(ObjectName::Snapshot(snapshot)),
            3..6 => names.extend([ObjectName::Snapshot(snapshot), snapshot.part(0)]),
            _ => {
                let first = next;
                next += u64::from(step % 3);
                names.push(ObjectName::Log(SegmentName {
                    timeline,
                    first,
                    next,
                    until: time,
                    deletions: Deletions::default(),
                }));
            }
        }
    }
    names.sort();
    names.into_iter().map(ArchiveObject::named).collect()
}

fn covers(objects: &[ArchiveObject], time: u64) -> bool {
    chains(objects).iter().any(|chain| chain.period().contains(&time))
}

#[test]
fn a_gap_between_segments_hardly_counts_towards_the_retention() {
    const WEEK: u64 = 604_800;
    let timeline = Timeline { group: GroupId(1), id: 0 };
    let watermark = |seconds: u64| {
        let until = seconds * 1000;
        let name =
            SegmentName { timeline, first: 1, next: 1, until, deletions: Deletions::default() };
        ArchiveObject::named(ObjectName::Log(name))
    };
    let before = (100..=1000).step_by(10);
    let objects: Vec<_> = before.chain([WEEK, WEEK + 10]).map(watermark).collect();

    for (now, kept, expected, case) in [
        (1000, 305, 695, "no step yet"),
        (1000, 950, 50, "the archive is younger than the retention"),
        (WEEK + 10, 5, WEEK + 5, "only the time after the step"),
        (WEEK + 10, 325, 700, "the step counts as 15 s"),
        (2 * WEEK, 340, 700, "a second step, without a segment yet"),
    ] {
        assert_eq!(
            retention::horizon(&objects, now * 1000, kept * 1000),
            expected * 1000,
            "{case}"
        );
    }
}

proptest! {
    /// Litestream #771, wal-g #1590.
    #[test]
    fn retention_keeps_every_point_after_the_horizon(steps in vec(0..20_u8, 60), horizon in 0..70_u64) {
        let all = history(&steps);
        let deleted = obsolete(&all, horizon, true);
        let kept: Vec<_> = all.iter().copied().filter(|it| !deleted.contains(&it.name)).collect();
        let newest = (0..70).rfind(|time| covers(&all, *time));
        for time in (horizon..70).chain(newest) {
            prop_assert!(covers(&kept, time) || !covers(&all, time), "{time}");
        }
        let old = kept.iter().filter_map(ArchiveObject::snapshot).filter(|it| Some(it.time) < newest.min(Some(horizon)));
        prop_assert!(old.count() <= 1, "a hole has stopped retention");
        prop_assert_eq!(obsolete(&all, 70, false).len(), all.len());
        for ArchiveObject { name, .. } in all {
            prop_assert_eq!(ObjectName::parse(&name.to_string()), Some(name));
        }
    }

    #[test]
    fn only_an_intact_object_opens(content in vec(any::<u8>(), 0..200), at: Sample, encrypts: bool) {
        let key = encrypts.then(|| ArchiveKey::derive(b"right"));
        let key = key.as_ref();
        let mut object = seal("name", &content, key).unwrap();
        prop_assert_eq!(&open("name", object.clone(), key).unwrap(), &content);
        prop_assert!(open("other", object.clone(), key).is_err());
        prop_assert!(open("name", object.clone(), Some(&ArchiveKey::derive(b"wrong"))).is_err());
        let at = at.index(object.len());
        prop_assert!(open("name", object[..at].to_vec(), key).is_err());
        object[at] ^= 1;
        prop_assert!(open("name", object.clone(), key).is_err());

        // An attacker can fix the checksum.
        object.truncate(object.len() - 4);
        let is_changed = at < object.len();
        object.extend(crc32c::crc32c(&object).to_le_bytes());
        prop_assert!(open("name", object, key).is_err() || !encrypts || !is_changed);
        drop(segment::decode(String::new(), history(&[7])[0].segment().unwrap(), &content));
    }
}

#[test]
fn errors_keep_no_credentials() {
    let error = "POST https://me:secret@sts/?Token=secret failed: <?xml?><Error><Code>Denied</Code><Key>secret</Key>";
    assert_eq!(redact(error), "POST sts/ failed: Denied");

    let error = "PUT: <Error><Code>Bad</Code><Message>Ask\n ann@example.org\x1b about \
                 Credential=secret</Message><Token-0>secret</Token-0>";
    assert_eq!(redact(error), "PUT: Bad Ask ann@example.org about");
}
