//! A write that is delayed on its way is executed only after another check of its client.

use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Instant;

use sagedb_base::presence::GAP_MIN;
use sagedb_base::tls::trusting;
use sagedb_protocol::peer::Lane;
use sagedb_protocol::versions::NEWEST;
use sagedb_types::codec;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::time::sleep;

use super::{FakeService, HELD, echo, echoed, long_deadline, passed, served};
use crate::calls::CallConnection;
use crate::upgrade::Upgrader;

#[tokio::test]
async fn a_write_whose_sender_hung_after_its_check_is_refused_while_other_calls_go_on() {
    let service = FakeService::new();
    let (reader, writer, _serving) = served(&service, Lane::Calls).await;
    let calls = Arc::new(CallConnection::start((reader, writer, NEWEST), "http://there".into()));
    let call = |request, checked| {
        let calls = Arc::clone(&calls);
        async move { calls.call(codec::encode(&request).into(), checked, long_deadline()).await }
    };
    let running = tokio::spawn(call(HELD, None));
    service.until_begun(1).await;

    let checked = Instant::now();
    sleep(GAP_MIN * 3).await;
    assert_eq!(call(echo(1), Some(checked)).await, Ok(None));
    assert_eq!(*service.begun.borrow(), 1);

    assert_eq!(call(echo(1), Some(Instant::now())).await, Ok(Some(echoed(1))));
    service.gate.add_permits(1);
    assert_eq!(running.await.unwrap(), Ok(Some(passed())));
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
