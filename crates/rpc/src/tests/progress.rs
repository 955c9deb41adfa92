//! A connection survives a thin link and a busy server, but not a link that stops.

use std::future::pending;
use std::time::Duration;

use sagedb_base::limits::{SILENCE_MAX, STALL_TIMEOUT};
use sagedb_protocol::peer::Lane;
use sagedb_types::codec;
use sagedb_types::deadline::Deadline;
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy, duplex, split};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::{FakeService, Stream, echo, echoed, hello, large};
use crate::calls::CallConnection;
use crate::connection::{self, FrameReader, FrameWriter};
use crate::{handshake, serve, stream};

/// A message that takes 100 s on the link, in bytes.
const BYTES: usize = 1_000_000;

/// A connection whose link carries 10 kB/s to the server, and stops after this many pieces of 1 kB.
/// Its buffer takes half a message at once.
async fn thin(lane: Lane, pieces: usize) -> (FrameReader, FrameWriter) {
    let (client, near) = duplex(BYTES / 2);
    let (far, server) = duplex(1000);
    let (mut requests, mut to_client) = split(near);
    let (mut replies, mut to_server) = split(far);
    tokio::spawn(serve(server, FakeService::with(Stream::Slow, None), CancellationToken::new()));
    tokio::spawn(async move { copy(&mut replies, &mut to_client).await });
    tokio::spawn(async move {
        let mut piece = [0; 1000];
        for _ in 0..pieces {
            let bytes = requests.read(&mut piece).await.unwrap();
            to_server.write_all(&piece[..bytes]).await.unwrap();
            sleep(Duration::from_millis(100)).await;
        }
        pending::<()>().await;
    });

    let (mut reader, mut writer) = connection::split(client);
    handshake::introduce(&mut reader, &mut writer, &hello(lane)).await.unwrap().unwrap();
    (reader, writer)
}

#[tokio::test(start_paused = true)]
async fn a_call_waits_behind_a_large_one_for_as_long_as_that_advances() {
    for (pieces, expected, seconds) in [(usize::MAX, Some(echoed(7)), 100), (700, None, 70)] {
        let (reader, writer) = thin(Lane::Calls, pieces).await;
        let calls = CallConnection::start((reader, writer, 4), "http://there".into());
        let deadline = Deadline::after(Duration::from_secs(1000));
        let started = Instant::now();
        let mut ahead = Box::pin(calls.call(codec::encode(&large(BYTES)).into(), None, deadline));
        assert!(futures::poll!(&mut ahead).is_pending());
        // The writer takes it now, so that no smaller call passes it.
        tokio::task::yield_now().await;

        assert_eq!(
            calls.call(codec::encode(&echo(7)).into(), None, deadline).await.ok().flatten(),
            expected
        );
        assert!(started.elapsed().abs_diff(Duration::from_secs(seconds)) < STALL_TIMEOUT);
    }
}

#[tokio::test(start_paused = true)]
async fn a_stream_waits_for_a_server_that_works_and_does_not_read() {
    for (pieces, is_answered) in [(usize::MAX, true), (1700, false)] {
        let (reader, writer) = thin(Lane::Append, pieces).await;
        let (mut sender, mut receiver, writing) = stream::start(reader, writer, None);
        tokio::spawn(writing);
        for _ in 0..2 {
            sender.send(vec![0; BYTES].into()).await.unwrap();
        }

        receiver.next_within(SILENCE_MAX).await.unwrap();
        assert_eq!(receiver.next_within(SILENCE_MAX).await.is_ok(), is_answered);
    }
}
