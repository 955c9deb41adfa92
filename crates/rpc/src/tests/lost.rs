//! The errors of calls without a reply are correct and arrive soon.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use sagedb_base::limits::{CONNECT_TIMEOUT, KEEP_ALIVE_INTERVAL, SILENCE_MAX};
use sagedb_protocol::peer::Lane;
use sagedb_types::codec;
use sagedb_types::deadline::Deadline;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::{
    FakeService, HELD, Server, Stream, TEST_TIMEOUT, echo, echoed, listen, long_deadline, pipe,
    served, short_deadline, target,
};
use crate::calls::CallConnection;
use crate::connection::split;
use crate::{CallError, Caller, Dialer};

fn url() -> String {
    "http://there".into()
}

/// Larger than the buffers of a connection.
fn big() -> Bytes {
    vec![0; 4096].into()
}

fn caller(url: &str) -> Caller {
    Caller::new(Dialer::new(None), target(url))
}

async fn hang(stream: TcpStream) {
    let _open = stream;
    pending::<()>().await;
}

fn is_lost<T>(result: &Result<T, CallError>) -> bool {
    matches!(result, Err(CallError::Lost(_)))
}

fn is_not_sent<T>(result: &Result<T, CallError>) -> bool {
    matches!(result, Err(CallError::NotSent(_)))
}

#[tokio::test]
async fn at_its_deadline_a_written_call_is_late_and_a_queued_one_was_not_sent_and_never_will_be() {
    let ((reader, writer), mut there) = pipe(64);
    let calls = CallConnection::start((reader, writer, 1), url());
    let mut written = Box::pin(calls.call(big(), None, short_deadline()));
    assert!(futures::poll!(&mut written).is_pending());
    there.read_exact(&mut [0; 10]).await.unwrap();
    let queued = calls.call(big(), None, short_deadline()).await;
    assert!(is_not_sent(&queued), "{queued:?}");
    let written = written.await;
    assert!(matches!(written, Err(CallError::Late(_))), "{written:?}");

    let mut third = Box::pin(calls.call(Bytes::from_static(b"third"), None, long_deadline()));
    assert!(futures::poll!(&mut third).is_pending());
    let mut rest = vec![0; 17 + big().len() - 10];
    there.read_exact(&mut rest).await.unwrap();
    let (mut frames, _writer) = split(there);
    let next = frames.next().await.unwrap().unwrap();
    assert_eq!((next.id, &next.payload[..]), (1, &b"third"[..]));
}

#[tokio::test]
async fn the_calls_to_a_killed_process_fail_at_once() {
    let service = FakeService::new();
    let server = Server::start(Arc::clone(&service)).await;
    let caller = server.caller();
    let started = Instant::now();
    let (lost, ()) = tokio::join!(caller.call(&HELD, long_deadline()), async {
        service.until_begun(1).await;
        server.kill().await;
    });
    assert!(is_lost(&lost), "{lost:?}");
    assert!(started.elapsed() < TEST_TIMEOUT / 3, "{:?}", started.elapsed());
}

#[tokio::test]
async fn a_process_that_starts_again_on_its_port_is_found_again() {
    let server = Server::start(FakeService::new()).await;
    let caller = server.caller();
    caller.call(&echo(1), long_deadline()).await.unwrap();
    server.kill().await;
    let unsent = timeout(TEST_TIMEOUT, async {
        loop {
            // The first call may be written before the client notices the end of the connection.
            match caller.call(&echo(2), long_deadline()).await {
                Err(CallError::NotSent(text)) if text.contains("refused") => break,
                Err(_) => tokio::task::yield_now().await,
                Ok(reply) => panic!("unexpected reply: {reply:?}"),
            }
        }
    });
    unsent.await.expect("the server is gone");
    let _server = Server::start_at(server.address, FakeService::new()).await;
    let found = timeout(TEST_TIMEOUT, async {
        loop {
            match caller.call(&echo(3), long_deadline()).await {
                Ok(reply) => break reply,
                Err(error) => assert!(matches!(error, CallError::NotSent(_)), "{error:?}"),
            }
            tokio::task::yield_now().await;
        }
    });
    assert_eq!(found.await.expect("the new process is found"), echoed(3));
}

#[tokio::test(start_paused = true)]
async fn the_calls_to_a_silent_peer_fail_soon() {
    let ((reader, writer), _there) = pipe(1024 * 1024);
    let calls = CallConnection::start((reader, writer, 1), url());
    let started = tokio::time::Instant::now();
    let lost = calls.call(big(), None, long_deadline()).await;
    assert!(matches!(&lost, Err(CallError::Lost(text)) if text.contains("silent")), "{lost:?}");
    let took = started.elapsed();
    assert!(took >= SILENCE_MAX && took <= SILENCE_MAX + KEEP_ALIVE_INTERVAL, "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn a_connection_stays_open_while_a_call_takes_long_and_while_it_is_idle() {
    let service = FakeService::new();
    let (reader, writer, serving) = served(&service, Lane::Calls).await;
    let calls = CallConnection::start((reader, writer, 1), url());
    let long = Deadline::after(SILENCE_MAX * 10);
    let held = calls.call(codec::encode(&HELD).into(), None, long).await;
    assert!(matches!(held, Err(CallError::Late(_))), "{held:?}");
    tokio::time::sleep(SILENCE_MAX * 10).await;
    assert!(calls.closed().is_none() && !serving.is_finished());
    drop(calls);
    timeout(TEST_TIMEOUT, serving).await.expect("the end is noticed").unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_idle_connection_carries_nothing() {
    let ((reader, writer), mut there) = pipe(1024);
    let calls = CallConnection::start((reader, writer, 1), url());
    let (mut idle_reader, _writer, _serving) = served(&FakeService::new(), Lane::Calls).await;
    let long = SILENCE_MAX * 10;
    assert!(timeout(long, there.read_u8()).await.is_err(), "the client is silent");
    assert!(timeout(long, idle_reader.next()).await.is_err(), "the server is silent");
    assert!(calls.closed().is_none());
}

#[tokio::test]
async fn the_error_for_a_refused_connection_names_the_url() {
    let server = Server::start(FakeService::new()).await;
    server.kill().await;
    let error = caller(&server.url).call(&echo(1), long_deadline()).await.unwrap_err();
    let CallError::NotSent(text) = &error else { panic!("{error:?}") };
    assert!(text.contains(&server.url) && text.contains("refused"), "{text}");
}

#[tokio::test]
async fn the_client_gets_the_reason_of_a_refusal() {
    let sentence = "replica n3f1 belongs to shard g9a2, not g771c; check --replicas";
    let server = Server::start(FakeService::with(Stream::Echo, Some(sentence))).await;
    let error = server.caller().call(&echo(1), long_deadline()).await.unwrap_err();
    assert_eq!(error, CallError::NotSent(sentence.into()));
}

#[tokio::test]
async fn servers_of_other_programs_are_recognised() {
    let http = "HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n";
    let garbage = "220 mail.example.com ESMTP\r\n";
    let upgraded = "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\n\
                    Upgrade: sage-rpc/1\r\n\r\nand then something else entirely";
    for (answer, said) in [(http, "404"), (garbage, "cannot connect"), (upgraded, "frame")] {
        let url = listen(move |mut stream| async move {
            assert_ne!(stream.read(&mut [0; 1024]).await.unwrap(), 0);
            stream.write_all(answer.as_bytes()).await.ok();
            stream.shutdown().await.ok();
        })
        .await;
        let error = caller(&url).call(&echo(1), long_deadline()).await.unwrap_err();
        let CallError::NotSent(text) = &error else { panic!("{error:?}") };
        assert!(text.contains(said), "{text}");
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn connecting_to_a_silent_server_ends_by_the_deadline_and_the_timeout() {
    let url = listen(hang).await;
    let short = caller(&url);
    let long = caller(&url);
    let started = Instant::now();
    assert!(is_not_sent(&short.call(&echo(1), short_deadline()).await));
    assert!(started.elapsed() < CONNECT_TIMEOUT / 2);
    let dialer = Dialer::new(None);
    let target = target(&url);
    let request = echo(1);
    let (called, opened) = tokio::join!(
        long.call(&request, long_deadline()),
        dialer.open(&target, Lane::Append, long_deadline())
    );
    assert!(is_not_sent(&called) && is_not_sent(&opened));
    assert!(started.elapsed() < TEST_TIMEOUT / 3);
}

#[tokio::test]
async fn during_the_backoff_calls_fail_at_once_without_an_attempt_to_connect() {
    let attempts = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&attempts);
    let url = listen(move |_stream| {
        counted.fetch_add(1, Ordering::Relaxed);
        async {}
    })
    .await;
    let caller = caller(&url);
    let started = Instant::now();
    let mut calls = 0;
    while attempts.load(Ordering::Relaxed) < 6 {
        assert!(is_not_sent(&caller.call(&echo(1), long_deadline()).await));
        calls += 1;
        tokio::task::yield_now().await;
    }
    let least = Duration::from_millis(10 + 20 + 40 + 80 + 160);
    assert!(started.elapsed() >= least && calls > 6, "{:?}, {calls} calls", started.elapsed());
}

#[tokio::test]
async fn a_call_after_its_deadline_does_not_connect() {
    let server = Server::start(FakeService::new()).await;
    let late = Deadline::after(Duration::ZERO);
    assert!(is_not_sent(&server.caller().call(&echo(1), late).await));
    assert_eq!(*server.connections.borrow(), 0);
}
