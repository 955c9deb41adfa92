//! A write that is delayed on its way is executed only after another check of its client.

use std::io::ErrorKind;
use std::sync::Arc;

use sagedb_base::presence::{
    Contact, DeferredCheck, GAP_MIN, Presence, PresenceMonitor, on_behalf_of,
};
use sagedb_base::socket::SocketProbe;
use sagedb_base::tls::trusting;
use sagedb_protocol::peer::{Lane, Response};
use sagedb_protocol::versions::NEWEST;
use sagedb_types::{codec, host};
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy, duplex, split};
use tokio::net::TcpListener;
use tokio::sync::Mutex;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::{FakeService, HELD, echo, echoed, hello, large, long_deadline, passed};
use crate::calls::CallConnection;
use crate::upgrade::Upgrader;
use crate::writes::WriteCheck;
use crate::{CallError, connection, handshake, serve};

/// A connection whose link buffers all calls while the returned lock is held.
async fn connect(service: &Arc<FakeService>) -> (CallConnection, Arc<Mutex<()>>) {
    let (client, near) = duplex(usize::MAX);
    let (far, server) = duplex(usize::MAX);
    let (mut requests, mut to_client) = split(near);
    let (mut replies, mut to_server) = split(far);
    let stall = Arc::<Mutex<()>>::default();
    let link = Arc::clone(&stall);

    tokio::spawn(serve(server, Arc::clone(service), CancellationToken::new()));
    tokio::spawn(async move { copy(&mut replies, &mut to_client).await });
    tokio::spawn(async move {
        let mut piece = vec![0; 100_000];
        while let Ok(bytes @ 1..) = requests.read(&mut piece).await {
            drop(link.lock().await);
            to_server.write_all(&piece[..bytes]).await.unwrap();
        }
    });

    let (mut reader, mut writer) = connection::split(client);
    handshake::introduce(&mut reader, &mut writer, &hello(Lane::Calls)).await.unwrap().unwrap();
    (CallConnection::start((reader, writer, NEWEST), "http://there".into()), stall)
}

/// A client of a healthy node in a cluster.
async fn client(socket: SocketProbe) -> Arc<Presence> {
    let monitor = Arc::<PresenceMonitor>::default();
    let client = monitor.add(socket, host::now());
    let mut monitoring = Box::pin(async move { monitor.run(|| Contact::Majority).await });
    assert!(futures::poll!(&mut monitoring).is_pending());
    tokio::spawn(monitoring);
    client
}

async fn write(
    calls: &CallConnection,
    client: &Arc<Presence>,
) -> Result<Option<Response>, CallError> {
    let clients = on_behalf_of(vec![Arc::clone(client)], async { DeferredCheck::of_task() }).await;
    let check = WriteCheck { clients, is_refusable: true };
    calls.call(codec::encode(&echo(1)).into(), Some(check), long_deadline()).await
}

/// Stalls a link from now on, for longer than a gap.
fn stall_for_a_gap(stall: Arc<Mutex<()>>) {
    let stalled = stall.try_lock_owned().unwrap();
    tokio::spawn(async move {
        sleep(GAP_MIN * 2).await;
        drop(stalled);
    });
}

#[tokio::test]
async fn a_write_that_is_delayed_after_its_check_is_refused_while_other_calls_go_on() {
    let service = FakeService::new();
    let (calls, stall) = connect(&service).await;
    let client = client(SocketProbe::SIMULATED).await;
    let mut running = Box::pin(calls.call(codec::encode(&HELD).into(), None, long_deadline()));
    assert!(futures::poll!(&mut running).is_pending());
    service.until_begun(1).await;

    stall_for_a_gap(stall);
    assert_eq!(write(&calls, &client).await, Ok(None));
    assert_eq!(*service.begun.borrow(), 1);

    assert_eq!(write(&calls, &client).await, Ok(Some(echoed(1))));
    service.gate.add_permits(1);
    assert_eq!(running.await, Ok(Some(passed())));
}

#[tokio::test]
async fn a_write_behind_a_large_call_is_checked_when_it_is_dequeued() {
    let (calls, stall) = connect(&FakeService::new()).await;
    let request = codec::encode(&large(1_000_000));
    let departed = client(SocketProbe::CLOSED).await;
    let patient = client(SocketProbe::SIMULATED).await;

    stall_for_a_gap(stall);
    let mut ahead = Box::pin(calls.call(request.into(), None, long_deadline()));
    assert!(futures::poll!(&mut ahead).is_pending());
    // The writer takes it now, so that no smaller call passes it.
    tokio::task::yield_now().await;

    let results = tokio::join!(write(&calls, &departed), write(&calls, &patient));
    assert_eq!(results, (Err(CallError::Abandoned), Ok(Some(echoed(1)))));
}

#[tokio::test]
async fn only_a_connection_for_calls_ends_with_a_reset() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let upgrader = Upgrader::new(None, trusting(None).unwrap(), None);

    for (lane, expected) in [(Lane::Calls, Some(ErrorKind::ConnectionReset)), (Lane::Append, None)]
    {
        let server = async {
            let (mut socket, _) = listener.accept().await.unwrap();
            socket.read_u8().await.unwrap();
            socket.write_all(b"HTTP/1.1 101 Switching Protocols\r\n\r\n").await.unwrap();
            socket.read_to_end(&mut Vec::new()).await
        };
        let client = async { drop(upgrader.open(&url, lane).await.unwrap()) };

        let (ended, ()) = tokio::join!(server, client);
        assert_eq!(ended.err().map(|error| error.kind()), expected, "{lane:?}");
    }
}
