//! Rules, their text, and the spans that they cover. `tests/security/acl.rs` asks Redis.

use bytes::Bytes;
use keyspace::redis::names;
use proptest::collection::vec;
use proptest::prelude::*;
use sagedb_types::codec;
use sagedb_types::kv::scan::Span;

use super::commands::AclCommand;
use super::*;

fn may(table: &UserTable, call: &str) -> bool {
    let args: Vec<Bytes> = call.split(' ').map(|arg| arg.to_owned().into()).collect();
    let command = keyspace::commands::find(&args[0]).expect("a command");
    table.get("ann").expect("a user").user.check_call(command, &args).is_ok()
}

#[test]
fn every_command_has_categories() {
    for command in keyspace::commands::all() {
        assert!(AclCommand::find(command.name).is_some(), "{}", command.name);
    }
}

#[test]
fn a_file_of_version_0_1_0_keeps_its_tokens_and_rights() {
    let token = "t".repeat(43);
    let grants = [("", "read"), ("w*", "write"), ("a", "admin")]
        .map(|(prefix, right)| serde_json::json!({"prefix": prefix, "right": right}));
    let hashes = [user::sha256(token.as_bytes())];
    let file = serde_json::json!([{"name": "ann", "token_hashes": hashes, "grants": grants}]);
    let table = seed::parse(&file.to_string()).expect("a valid file");
    assert!(table.anonymous().is_none());
    for call in ["get x", "copy x w*1", "rename w*1 a1", "subscribe x", "publish w*1 m"] {
        assert!(may(&table, call), "{call}");
    }
    for call in ["set w1 v", "publish x m", "acl list", "function flush", "config set a b"] {
        assert!(!may(&table, call), "{call}");
    }
    let ann = table.log_in(DEFAULT_USER, token.as_bytes()).expect("a valid token");
    let may_flush = |prefix| ann.account.user.check_flush(&Span::of_prefix(prefix)).is_ok();
    assert_eq!([may_flush(b"a"), may_flush(b"w*"), may_flush(b"")], [true, false, false]);
}

#[test]
fn only_a_long_password_of_one_user_works_without_a_name() {
    let [own, shared] = ["o", "s"].map(|letter| letter.repeat(32));
    let text =
        format!("user ann on >short >{own} >{shared}\nuser bob on >{shared}\nuser c on nopass");
    let table = UserTable::parse(&text).expect("valid rules");
    let works = |password: &str| table.log_in(DEFAULT_USER, password.as_bytes()).is_some();
    assert_eq!([&own, &shared, "short", &"x".repeat(32)].map(works), [true, false, false, false]);
}

fn rule() -> impl Strategy<Value = String> {
    prop_oneof![
        r"\(?(~|%R~|%W~|&|\+select\|)[a*)( \n\u{85}]{0,2}\)?",
        r"\(?[+-](@all|@read|get|select|client|client\|id)\)?",
        "on|off|reset|resetkeys|nopass|>a|<a|clearselectors|\\)",
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn accepted_rules_survive_their_text(changes in vec(vec(rule(), 1..4), 0..12)) {
        let mut table = UserTable::open();
        for rules in changes {
            table.set("ann", &rules).ok();
        }
        prop_assert!(UserTable::parse(&table.to_string()) == Ok(table.clone()), "{}", table);
        for account in table.accounts() {
            let sent: User = codec::decode(&codec::encode(&account.user), usize::MAX).expect("a user");
            prop_assert_eq!(&User::new(sent.name, sent.selectors), &*account.user);
        }
    }

    #[test]
    fn an_allowed_span_has_only_allowed_keys(
        pattern in r"[ab*?\\]{0,3}\*?", prefix in r"[ab*]{0,3}", rest in "[ab]{0,2}", database in 0..2_u8,
    ) {
        let table = UserTable::parse(&format!("user ann ~{pattern}")).expect("a rule");
        let user = &table.get("ann").expect("a user").user;
        let spans = names::spans(database, prefix.as_bytes());
        if spans.iter().all(|span| user.check_span(&[], Right::Read, span).is_ok()) {
            let key = names::key(database, (prefix + &rest).as_bytes()).expect("a key");
            prop_assert!(user.check_key(&[], Right::Read, &key).is_ok());
        }
    }
}

#[test]
fn a_seed_does_not_bring_back_a_deleted_administrator() {
    let users = Users::new(UserTable::parse("user ann on >pass +@all").ok());
    let text = "user default on nopass\nuser bob on >pass +@all".into();
    users.adopt(&ClusterMetadata { version: 2, text }).expect("valid users");
    assert!(users.table().get("ann").is_none());
    assert!(users.table().anonymous().is_none());
}
