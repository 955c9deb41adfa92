//! Files as editors, PowerShell and compressors save them.

use std::fs;

use redis::Commands;

use crate::common::resp::connect;
use crate::common::until::until;
use crate::common::world::{World, redis};
use crate::redis::migration::redis_server;
use crate::security::tls::certificates;

/// The text with CRLF: in UTF-8 with and without a byte order mark, and in both kinds of UTF-16.
fn saved(text: &str) -> [Vec<u8>; 4] {
    let plain = text.replace('\n', "\r\n");
    let marked = format!("\u{feff}{plain}");
    let [little, big] = [u16::to_le_bytes, u16::to_be_bytes]
        .map(|bytes| marked.encode_utf16().flat_map(bytes).collect());
    [plain.into(), marked.into(), little, big]
}

fn write(world: &World, name: &str, bytes: &[u8]) {
    fs::write(world.directory().join(name), bytes).expect("written");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_configuration_its_users_and_a_token_are_read_in_any_unicode_encoding() {
    for at in 0..4 {
        let mut world = World::new();
        write(&world, "redis.conf", &saved("aclfile users.acl\n# für Tests\n")[at]);
        let users = "user default off\nuser ann on >größe ~* +@all\nuser bob on >tok ~* +@all\n";
        write(&world, "users.acl", &saved(users)[at]);
        write(&world, "token", &saved("bob:tok\n")[at]);
        let node = redis_server::start(&mut world, &["redis.conf"]).await;

        assert_eq!(connect(&node.url).call("AUTH ann größe"), "OK");
        write(&world, "value.json", &saved(r#"{"name":"Zoë"}"#)[at]);
        let script = "sage put k --json --file value.json --token-file token >&2 \
            && sage get k --token-file token";
        assert_eq!(world.shell(&node.url, script).await.exited(0).trim(), r#"{"name":"Zoë"}"#);
    }
}

#[tokio::test]
async fn invalid_bytes_are_never_replaced() {
    let mut world = World::new();
    let dev = world.start_dev(1).await;
    write(&world, "latin.conf", b"# f\xfcr Tests\nrequirepass gr\xf6\xdfe\n");
    world.shell("", "sage redis-server latin.conf").await.refused(&["line 2", "UTF-8"]);
    write(&world, "token", b"gr\xf6\xdfe");
    world.shell(&dev.url, "sage count --token-file token").await.refused(&["save it as UTF-8"]);

    // Half of a surrogate pair takes the place of the question mark.
    let [_, _, mut import, _] = saved("{\"key\":\"k\",\"value\":\"?\"}\n");
    let at = import.iter().position(|byte| *byte == b'?').expect("a question mark");
    import[at + 1] = 0xd8;
    write(&world, "import.jsonl", &import);
    world.shell(&dev.url, "sage restore import.jsonl").await.refused(&["line 1", "UTF-16"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn backups_and_imports_survive_other_encodings_and_line_endings() {
    let mut world = World::new();
    let dev = world.start_dev(1).await;
    let mut client = redis(&dev.url);
    let value = "Zoë\r\n\u{fffd}🦉";
    client.set::<_, _, ()>("größe", value).expect("written");
    let backup = world.sage(&dev.url, &["backup", "-"]).await.exited(0);
    let import = "\n{\"key\":\"größe\",\"value\":\"🦉\"}\n\n";

    for (text, expected) in [(&*backup, value), (import, "🦉")] {
        for file in saved(text) {
            client.del::<_, ()>("größe").expect("deleted");
            write(&world, "file.jsonl", &file);
            world.shell(&dev.url, "sage restore file.jsonl --merge file").await.exited(0);
            assert_eq!(client.get("größe"), Ok(expected.to_owned()));
        }
    }

    write(&world, "file.jsonl", backup.as_bytes());
    for script in ["gzip -k file.jsonl && sage restore", "sage backup verify"] {
        let ended = world.shell(&dev.url, &format!("{script} file.jsonl.gz")).await;
        ended.refused(&["compressed with gzip"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_certificate_of_a_file_is_skipped_because_of_its_encoding() {
    let mut world = World::new();
    certificates(&world, "certs", "a").await;
    certificates(&world, "others", "a").await;
    let read = |name: &str| fs::read_to_string(world.directory().join(name)).expect("a file");
    let [own, other, key] = ["certs/ca.pem", "others/ca.pem", "certs/a.key"].map(read);
    write(&world, "certs/a.key", &saved(&key)[2]);
    let mut node = world.group("red", 1, &[]).nodes.remove(0);
    node.secure("certs", "a", None);
    node.start().expect("the node can be started");

    let joined = saved(&own).map(|second| [saved(&other)[2].clone(), second].concat());
    for file in saved(&format!("{own}{other}")).into_iter().chain(joined) {
        write(&world, "both.pem", &file);
        until("the client trusts the server", async || {
            let ended = world.sage(&node.url, &["count", "--tls-ca", "both.pem"]).await;
            if ended.code == Some(0) { Ok(()) } else { Err(ended.stderr) }
        })
        .await;
    }
}
