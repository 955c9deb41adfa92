//! Connections use the configured proxy, even to the same machine.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional};
use tokio::net::TcpStream;

use super::{FakeService, Server, echo, echoed, listen, long_deadline, target};
use crate::{Caller, Dialer};

async fn head(client: &mut TcpStream) -> String {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(client.read_u8().await.unwrap());
    }
    String::from_utf8(head).unwrap()
}

/// Forwards `GET http://host:port/path` to `host:port` as `GET /path`, like a proxy.
async fn forward(mut client: TcpStream) {
    let head = head(&mut client).await;
    let (host, rest) = head.strip_prefix("GET http://").unwrap().split_once('/').unwrap();
    let mut server = TcpStream::connect(host).await.unwrap();
    server.write_all(format!("GET /{rest}").as_bytes()).await.unwrap();
    copy_bidirectional(&mut client, &mut server).await.ok();
}

#[tokio::test]
async fn the_configured_proxy_is_used() {
    let server = Server::start(FakeService::new()).await;
    let forwarded = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&forwarded);
    let proxy = listen(move |client| {
        counted.fetch_add(1, Ordering::Relaxed);
        forward(client)
    })
    .await;
    let caller = Caller::new(Dialer::new(Some(&proxy)), target(&server.url));
    assert_eq!(caller.call(&echo(7), long_deadline()).await, Ok(echoed(7)));
    assert_eq!(forwarded.load(Ordering::Relaxed), 1);
}
