//! Invalid input ends its connection and nothing else.

use std::sync::Arc;

use bytes::Bytes;
use proptest::prelude::*;
use sagedb_base::limits::CONNECT_TIMEOUT;
use sagedb_protocol::peer::{Hello, Lane, Versions, Welcome};
use sagedb_protocol::versions;
use sagedb_types::codec;
use tokio::io::AsyncWriteExt;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::{FakeService, HELD, TEST_TIMEOUT, echo, hello, pipe, served};
use crate::frame::{self, FrameKind, PAYLOAD_BYTES_MAX};
use crate::{connection, handshake, serve};

fn wire(kind: FrameKind, id: u64, payload: &[u8]) -> Vec<u8> {
    [&frame::header(kind, id, &[payload])[..], payload].concat()
}

/// Sends `bytes` after the handshake. Returns whether the server ended the connection.
async fn is_refused(bytes: &[u8]) -> bool {
    let (mut client, server) = tokio::io::duplex(1024 * 1024);
    let serving = serve(server, FakeService::new(), CancellationToken::new());
    client
        .write_all(&wire(FrameKind::Hello, 0, &codec::encode(&hello(Lane::Calls))))
        .await
        .unwrap();
    client.write_all(bytes).await.unwrap();
    tokio::select! {
        () = serving => true,
        () = async { for _ in 0..50 { tokio::task::yield_now().await } } => false,
    }
}

#[tokio::test]
async fn invalid_calls_end_the_connection() {
    let call = codec::encode(&echo(1));
    assert!(!is_refused(&wire(FrameKind::Call, 0, &call)).await, "a valid call");
    let mut too_long = wire(FrameKind::Call, 0, &call);
    too_long[..4].copy_from_slice(&u32::try_from(PAYLOAD_BYTES_MAX + 1).unwrap().to_le_bytes());
    let mut flipped = wire(FrameKind::Call, 0, &call);
    *flipped.last_mut().unwrap() ^= 1;
    for (what, bytes) in [
        ("of a server", wire(FrameKind::KeepAlive, 0, b"")),
        ("too long", too_long),
        ("flipped bit", flipped),
        ("no request", wire(FrameKind::Call, 0, b"\xff\xff")),
        ("left over", wire(FrameKind::Call, 0, &[&call[..], b"x"].concat())),
        ("used id", [wire(FrameKind::Call, 5, &call), wire(FrameKind::Call, 5, &call)].concat()),
        ("last id", wire(FrameKind::Call, u64::MAX, &call)),
        ("unknown kind", vec![99; 100]),
        ("second hello", wire(FrameKind::Hello, 0, b"")),
        ("answer", wire(FrameKind::Answer, 0, b"")),
        ("data", wire(FrameKind::Data, 0, b"")),
    ] {
        assert!(is_refused(&bytes).await, "{what}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_incomplete_handshake_times_out() {
    for bytes in [&b""[..], &wire(FrameKind::Hello, 0, b"half")[..19]] {
        let (mut client, server) = tokio::io::duplex(1024);
        client.write_all(bytes).await.unwrap();
        let serving = serve(server, FakeService::new(), CancellationToken::new());
        timeout(CONNECT_TIMEOUT * 2, serving).await.expect("it does not wait for ever");
    }
}

#[tokio::test]
async fn both_sides_use_the_newest_version_that_they_have_in_common() {
    let newest = versions::versions().newest;
    for (oldest, last, common) in [
        (newest, newest, Some(newest)),
        (newest, newest + 1, Some(newest)),
        (newest + 1, newest + 2, None),
    ] {
        let (client, server) = tokio::io::duplex(1024);
        tokio::spawn(serve(server, FakeService::new(), CancellationToken::new()));
        let (mut reader, mut writer) = connection::split(client);
        let versions = Versions { oldest, newest: last };
        let mut payload = codec::encode(&Hello { versions, ..hello(Lane::Calls) });
        payload.extend(b"fields of the future");
        writer.push(FrameKind::Hello, 0, payload.into());
        writer.flush().await.unwrap();
        let answer = reader.next().await.unwrap().unwrap();
        assert_eq!(answer.kind, FrameKind::Welcome);
        let welcome = codec::decode::<Welcome>(&answer.payload, 1024).unwrap();
        assert_eq!(welcome.clone().ok(), common);
        if let Err(refusal) = welcome {
            assert!(
                refusal.contains("stop all nodes and start them with the newer binary"),
                "{refusal}"
            );
            assert_eq!(reader.next().await.unwrap(), None);
        }
    }
}

#[tokio::test]
async fn a_very_long_reason_is_shortened() {
    let (client, server) = tokio::io::duplex(64 * 1024);
    let refusal = "ü".repeat(100_000);
    let service = FakeService::with(super::Stream::Echo, Some(&refusal));
    tokio::spawn(serve(server, service, CancellationToken::new()));
    let (mut reader, mut writer) = connection::split(client);
    let refused = handshake::introduce(&mut reader, &mut writer, &hello(Lane::Calls)).await;
    assert!(refused.unwrap().unwrap_err().starts_with("üüü"));
}

#[tokio::test]
async fn an_announced_length_reserves_no_memory() {
    let ((mut reader, _writer), mut there) = pipe(1024);
    let mut bytes = wire(FrameKind::Data, 0, b"");
    bytes[..4].copy_from_slice(&u32::try_from(PAYLOAD_BYTES_MAX).unwrap().to_le_bytes());
    there.write_all(&bytes).await.unwrap();
    there.write_all(&[0; 100]).await.unwrap();
    drop(there);
    assert!(reader.next().await.is_err());
    assert!(reader.capacity() <= 256 * 1024, "{}", reader.capacity());
}

#[tokio::test]
async fn the_largest_frame_is_accepted() {
    let ((mut reader, _writer), there) = pipe(64 * 1024);
    let (_reader, mut writer) = connection::split(there);
    let payload = Bytes::from(vec![7; PAYLOAD_BYTES_MAX]);
    let sent = payload.clone();
    tokio::spawn(async move {
        writer.push(FrameKind::Data, 0, sent);
        writer.flush().await.unwrap();
    });
    assert_eq!(reader.next().await.unwrap().unwrap().payload, payload);
}

#[tokio::test]
async fn running_calls_end_with_their_connection() {
    let service = FakeService::new();
    let (reader, mut writer, serving) = served(&service, Lane::Calls).await;
    writer.push(FrameKind::Call, 0, codec::encode(&HELD).into());
    writer.flush().await.unwrap();
    service.until_begun(1).await;
    drop((reader, writer));
    timeout(TEST_TIMEOUT, serving).await.expect("the end is noticed").unwrap();
    assert_eq!(Arc::strong_count(&service), 1);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn no_input_makes_the_server_panic(
        introduced: bool,
        lane in prop_oneof![Just(Lane::Calls), Just(Lane::Append)],
        kinds in proptest::collection::vec((1..9_u8, 0..4_u64, any::<Vec<u8>>()), 0..4),
        tail: Vec<u8>,
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let mut bytes = Vec::new();
            if introduced {
                bytes.extend(wire(FrameKind::Hello, 0, &codec::encode(&hello(lane))));
            }
            for (kind, id, payload) in kinds {
                let mut crc = u32::try_from(payload.len()).unwrap().to_le_bytes().to_vec();
                crc.push(kind);
                crc.extend(id.to_le_bytes());
                let sum = crc32c::crc32c_append(crc32c::crc32c(&crc), &payload);
                bytes.extend(crc);
                bytes.extend(sum.to_le_bytes());
                bytes.extend(payload);
            }
            bytes.extend(tail);
            let (mut client, server) = tokio::io::duplex(1024 * 1024);
            client.write_all(&bytes).await.unwrap();
            client.shutdown().await.unwrap();
            let serving = serve(server, FakeService::new(), CancellationToken::new());
            timeout(TEST_TIMEOUT, serving).await.expect("it ends");
        });
    }
}
