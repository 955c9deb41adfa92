//! `fixtures/` has files that real servers have written after the commands in `commands.txt`.

use std::collections::BTreeMap;
use std::fs;

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::Index;

use super::*;
use crate::collections::Collection;
use crate::collections::json::{Numbers, canonical};
use crate::collections::stream::EntryId;
use crate::encoding::json::DEPTH_MAX;
use crate::redis::names;
use crate::redis::reply::Reply;
use crate::testing::TestDb;

const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/src/rdb/fixtures");
/// The servers, and whether their hashes have deadlines.
const SERVERS: [(&str, bool); 4] =
    [("redis-6.2", false), ("redis-7.2", false), ("redis-8.8", true), ("valkey-9.1", true)];

fn fixture(server: &str) -> Vec<u8> {
    fs::read(format!("{FIXTURES}/{server}.rdb")).expect("a fixture")
}

fn read(file: &[u8]) -> Result<Vec<RdbRecord>, RdbError> {
    let mut reader = FileReader::new(file)?;
    std::iter::from_fn(|| reader.next_record().transpose()).collect()
}

/// A value as text, without what depends on the time or the server's version.
fn content(value: &Value) -> String {
    match value.as_collection() {
        Some(Collection::Stream(stream)) => {
            let groups = stream.groups().map(|(name, group)| {
                let pending = group
                    .pending(EntryId::ALL)
                    .map(|(id, it)| (id, it.consumer().expect("an owner"), it.delivery.count));
                (
                    name,
                    group.position().last_delivered,
                    group.consumers().len(),
                    pending.collect::<Vec<_>>(),
                )
            });
            let entries = stream.range(EntryId::ALL).collect::<Vec<_>>();
            format!("{:?}", (stream.last_id(), entries, groups.collect::<Vec<_>>()))
        }
        Some(Collection::Hash(hash)) => {
            let fields = hash.iter().map(|(field, value)| (field, (value, hash.expiry(field))));
            format!("{:?}", fields.collect::<BTreeMap<_, _>>())
        }
        _ => format!("{value:?}"),
    }
}

#[test]
fn the_files_of_real_servers_have_what_their_commands_have_stored() {
    for (server, has_deadlines) in SERVERS {
        let mut db = TestDb::new();
        for command in include_str!("fixtures/commands.txt").lines() {
            if has_deadlines || !command.starts_with("hpexpireat") {
                let reply = db.run(&command.replace('@', &"long".repeat(5000)));
                assert!(!matches!(reply, Reply::Error(_)), "{command}");
            }
        }
        for record in read(&fixture(server)).expect(server) {
            let RdbRecord::Key { database, name, value, expires } = record else { continue };
            let item = db.items.remove(&names::key(database, &name).expect("a key"));
            let item = item.unwrap_or_else(|| panic!("{server} has {name:?}"));
            let is_same = (content(&value), expires) == (content(&item.value), item.expires.at());
            assert!(is_same, "{server}: {name:?}");
            assert_eq!(restore(&dump(&item.value), None).expect("valid"), item.value);
        }
        assert_eq!(db.items.keys().collect::<Vec<_>>(), Vec::<&crate::key::Key>::new(), "{server}");
    }
}

#[test]
fn a_written_file_has_the_same_records() {
    let records = read(&fixture("redis-8.8")).expect("valid");
    let mut file = Vec::new();
    assert!(records.iter().any(|record| matches!(record, RdbRecord::Library(_))));
    let mut writer = FileWriter::new(&mut file);
    for record in &records {
        writer.write(record, &mut file);
    }
    writer.finish(&mut file);
    assert!(read(&file).expect("valid") == records);
}

#[test]
fn an_error_names_the_offset_and_the_key() {
    let module = b"REDIS0011\x07\x03doc\x81\x45\xe2\x52\x38\xdf\x91\x2c\x05";
    let errors = [
        &module[..],
        &module[..12],
        b"REDIS0016\x3f\x01k",
        b"REDIS0014\x1c\x01k\x01\x00\x00\x04",
        b"REDIS0014\x1d\x01k",
        b"VALKEY081\x18\x01k",
        b"REDIS0017\xf0\x01k",
        b"VALKEY081\xf2",
        b"REDIS0015\x20\x01k\x05",
        b"REDIS0011\xfe\x10",
    ];
    assert_eq!(
        errors.map(|file| read(file).expect_err("invalid").to_string()),
        [
            "key \"doc\" at offset 23: version 5 of the module type ReJSON-RL is not supported",
            "at offset 12: it is truncated",
            "key \"k\" at offset 12: type 63 of Redis's RDB format 16 is not supported",
            "key \"k\" at offset 16: it is corrupt: an element of an array has an unknown tag",
            "key \"k\" at offset 12: type 29 of Redis's RDB format 14 is not supported",
            "key \"k\" at offset 12: type 24 of Valkey's RDB format 81 is not supported",
            "at offset 10: opcode 240 of Redis's RDB format 17 is not supported",
            "at offset 10: opcode 242 of Valkey's RDB format 81 is not supported",
            "key \"k\" at offset 13: it is corrupt: the template of a hash is missing",
            "at offset 11: database 16 is not supported",
        ]
    );
}

/// The text of a document that Redis 8.8 has stored as `cbor`.
fn restore_cbor(cbor: &[u8]) -> Result<String, String> {
    let mut payload = b"\x07\x81\x45\xe2\x52\x38\xdf\x91\x2c\x04\x05".to_vec();
    output::string(cbor, &mut payload);
    payload.push(0);

    let value =
        restore(&seal(payload, REDIS_8_8_VERSION), None).map_err(|error| error.to_string())?;
    let Some(Collection::Json(document)) = value.as_collection() else { panic!("{value:?}") };
    Ok(String::from_utf8(document.text()).expect("JSON is UTF-8"))
}

/// Pairs of CBOR and JSON, both written by `RedisJSON/ijson` at commit 3dcd744.
fn cbor_fixtures() -> impl Iterator<Item = (Vec<u8>, &'static str)> {
    include_str!("fixtures/json-cbor.txt").lines().map(|line| {
        let (hex, text) = line.split_once(' ').expect("two fields");
        let byte = |at| u8::from_str_radix(&hex[at..at + 2], 16).expect("hexadecimal");
        ((0..hex.len()).step_by(2).map(byte).collect(), text)
    })
}

#[test]
fn a_document_in_cbor_has_the_text_that_redis_shows() {
    for (cbor, text) in cbor_fixtures() {
        let expected =
            canonical(text.as_bytes(), Numbers::Canonical, &Budget::until(None)).expect("JSON");
        assert_eq!(restore_cbor(&cbor).map(String::into_bytes), Ok(expected), "{text}");

        for len in 0..cbor.len() {
            assert!(restore_cbor(&cbor[..len]).is_err(), "{len} bytes of {text}");
        }
    }
}

#[test]
fn hostile_cbor_is_refused() {
    let nested = |levels| [vec![0x81; levels], vec![0]].concat();
    assert!(restore_cbor(&nested(DEPTH_MAX)).is_ok());

    let escapes = [&b"\x7a\x00\xc0\x00\x00"[..], &vec![0; 0xc0_0000]].concat();
    for (cbor, expected) in [
        (&nested(1_000_000)[..], "more than 120 levels"),
        (&escapes, "more than 62914560 bytes"),
        (b"\x9b\xff\xff\xff\xff\xff\xff\xff\xff\x00", "not valid CBOR"),
        (b"\x7b\xff\xff\xff\xff\xff\xff\xff\xff", "not valid CBOR"),
        (b"\xa1\x01\x02", "not valid CBOR"),
        (b"\x61\xff", "not valid CBOR"),
        (b"\x01\x02", "not valid CBOR"),
        (b"\xd8\x45\x43\x01\x02\x03", "not valid CBOR"),
        (b"\xd8\x41\x42\x01\x02", "the CBOR tag 65"),
    ] {
        let error = restore_cbor(cbor).expect_err(expected);
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn newer_versions_are_read() {
    for (server, header) in
        [("redis-8.8", b"REDIS0015"), ("redis-8.8", b"REDIS0123"), ("valkey-9.1", b"VALKEY081")]
    {
        let file = fixture(server);
        let newer = [header, &file[9..file.len() - 8], &[0; 8]].concat();
        assert!(read(&newer).expect(server) == read(&file).expect(server));
    }
    let payload = |version| restore(&seal(b"\0\x01v".to_vec(), version), None);
    assert_eq!(
        [15, 79, 81, 100].map(|version| payload(version).is_ok()),
        [true, true, true, false]
    );
}

/// No server has written these bytes. They follow the payloads in Redis's tests of templates.
#[test]
fn hashes_with_templates_are_read() {
    let packed_fields = b"\0\x0d\x0d\0\0\0\x02\0\x81a\x02\x81b\x02\xff";
    let plain_fields = b"\x01\x02\x01a\x01b";
    let packed_values = b"\x0e\x0e\0\0\0\x03\0\x05\x01\x01\x01\x81x\x02\xff";
    let plain_values = b"\xc0\x01\x01x";
    let mut db = TestDb::new();
    db.run("hset h a 1 b x");
    let expected = &db.items.values().next().expect("a hash").value;
    let footer = b"\x0f\0\0\0\0\0\0\0\0\0";
    for fields in [&packed_fields[..], plain_fields] {
        for (kind, values) in [(29, &packed_values[..]), (31, plain_values)] {
            let payload = [&[kind], fields, values, footer].concat();
            assert_eq!(&restore(&payload, None).expect("valid"), expected);
        }
    }
    let too_few_fields = [&b"\x1d\x01\x01\x01a"[..], packed_values, footer].concat();
    assert!(restore(&too_few_fields, None).is_err());

    let start = b"REDIS0015\xf2\x05\x02\x01a\x01b\x1e\x01p";
    let file = [&start[..], packed_values, b"\x20\x01q\x05", plain_values, b"\xff", &[0; 8]];
    let keys = ["p", "q"].map(|name| RdbRecord::Key {
        database: 0,
        name: name.into(),
        value: expected.clone(),
        expires: None,
    });
    assert_eq!(read(&file.concat()).expect("valid"), keys);
}

#[test]
fn only_the_mark_of_diskless_replication_may_follow_a_file() {
    let mark = "0123456789abcdef0123456789abcdef01234567";
    let is_read = |rest: &str| read(&[&fixture("redis-8.8"), rest.as_bytes()].concat()).is_ok();
    assert!(is_read(mark));
    for rest in [&mark[1..], &format!("{mark}0"), &"*1\r\n$4\r\nPING\r\n".repeat(3)[..40]] {
        assert!(!is_read(rest), "{rest}");
    }
}

proptest! {
    #[test]
    fn a_truncated_or_changed_file_is_refused(server in 0..4_usize, at: Index, change in 1..=255_u8) {
        let mut file = fixture(SERVERS[server].0);
        // A file of a version before 5 has no checksum, but then has more after its end.
        let at = at.index(file.len());
        prop_assert!(read(&file[..at]).is_err());
        file[at] ^= change;
        prop_assert!(read(&file).is_err());
    }

    #[test]
    fn whatever_is_read_can_be_written(server in 0..4_usize, changes in vec(any::<(Index, u8)>(), 1..4)) {
        let mut file = fixture(SERVERS[server].0);
        let len = file.len();
        for (at, byte) in changes {
            file[at.index(len)] = byte;
        }
        file[len - 8..].fill(0);
        for record in read(&file).unwrap_or_default() {
            if let RdbRecord::Key { value, .. } = record {
                prop_assert!(restore(&dump(&value), None).is_ok());
            }
        }
    }
}
