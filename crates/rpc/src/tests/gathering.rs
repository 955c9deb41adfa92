//! Replies that are ready at the same time are written together.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use sagedb_protocol::peer::{Lane, Response};
use sagedb_types::codec;
use tokio::io::DuplexStream;
use tokio::time::timeout;
use tokio_util::io::InspectWriter;
use tokio_util::sync::CancellationToken;

use super::{FakeService, HELD, TEST_TIMEOUT, hello, passed};
use crate::connection::{self, Transport};
use crate::frame::FrameKind;
use crate::{handshake, serve};

const CALLS: u64 = 48;

/// Counts the writes to a connection.
fn counted(io: DuplexStream) -> (impl Transport, Arc<AtomicUsize>) {
    let writes = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&writes);
    let counting = move |_: &[u8]| {
        count.fetch_add(1, Ordering::Relaxed);
    };
    (InspectWriter::new(io, counting), writes)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn the_replies_to_calls_that_end_together_are_written_together() {
    let service = FakeService::new();
    let (client, server) = tokio::io::duplex(64 * 1024);
    let (counting, writes) = counted(server);
    let _serving = tokio::spawn(serve(counting, Arc::clone(&service), CancellationToken::new()));
    let (mut reader, mut sender) = connection::split(client);
    handshake::introduce(&mut reader, &mut sender, &hello(Lane::Calls)).await.unwrap().unwrap();
    for id in 0..CALLS {
        sender.push(FrameKind::Call, id, codec::encode(&HELD).into());
    }
    sender.flush().await.unwrap();
    let calls = usize::try_from(CALLS).unwrap();
    service.until_begun(calls).await;

    let before = writes.load(Ordering::Relaxed);
    // The worker thread wakes all calls before it runs the first.
    tokio::spawn(async move { service.gate.add_permits(calls) }).await.unwrap();
    let mut answered = 0;
    while answered < CALLS {
        let frame = timeout(TEST_TIMEOUT, reader.next()).await.expect("in time").unwrap().unwrap();
        if frame.kind == FrameKind::Answer {
            assert_eq!(codec::decode::<Response>(&frame.payload, 100).unwrap(), passed());
            answered += 1;
        }
    }
    // One for the replies, and keep-alive frames.
    let writes = writes.load(Ordering::Relaxed) - before;
    assert!(writes <= 3, "{writes} writes for {CALLS} answers");
}
