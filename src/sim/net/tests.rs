//! The simulated network behaves like TCP.

use std::sync::Arc;

use sagedb_protocol::peer::Lane;
use sagedb_rpc::Connector;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::*;

/// A connection from host 0 to host 1.
async fn connected(net: &Net) -> (Box<dyn Transport>, impl Transport + use<>) {
    net.listen(1, Arc::default());
    let from = From { net: net.clone(), addr: 0 };
    let dialing = tokio::spawn(async move { from.connect(&url(1), Lane::Calls).await });
    let end = {
        let accepting = net.accept(1);
        tokio::pin!(accepting);
        let start = net.lock().now;
        for now in start + 1..start + 20 {
            tokio::task::yield_now().await;
            net.advance(now);
        }
        accepting.await
    };
    tokio::task::yield_now().await;
    (dialing.await.expect("no panic").expect("a process listens"), end)
}

#[tokio::test]
async fn a_blocked_link_delivers_in_order_once_it_opens() {
    let net = Net::new(1);
    let (mut one, mut other) = connected(&net).await;
    net.block(0, 1, true);
    one.write_all(b"one, ").await.expect("the window is open");
    one.write_all(b"two").await.expect("the window is open");
    net.advance(1000);
    let mut bytes = [0; 8];
    assert!(futures::FutureExt::now_or_never(other.read(&mut bytes)).is_none());
    other.write_all(b"back").await.expect("the window is open");
    net.advance(1010);
    assert_eq!(one.read(&mut bytes).await.expect("the other way is open"), 4);
    net.block(0, 1, false);
    net.advance(1020);
    other.read_exact(&mut bytes).await.expect("it has arrived");
    assert_eq!(&bytes, b"one, two");
    drop(one);
    net.advance(1030);
    assert_eq!(other.read(&mut bytes).await.expect("it was closed"), 0);
}

#[tokio::test]
async fn a_killed_process_resets_its_connections_and_a_machine_without_power_is_silent() {
    let net = Net::new(2);
    let (mut one, _other) = connected(&net).await;
    net.end(1, false);
    net.advance(100);
    let reset = one.read(&mut [0; 8]).await.expect_err("the host says so");
    assert_eq!(reset.kind(), std::io::ErrorKind::ConnectionReset);
    let refused = From { net: net.clone(), addr: 0 };
    let refused = tokio::spawn(async move { refused.connect(&url(1), Lane::Calls).await.is_err() });
    for now in 100..110 {
        tokio::task::yield_now().await;
        net.advance(now);
    }
    assert!(refused.await.expect("no panic"), "no process listens");

    let net = Net::new(3);
    let (mut one, mut other) = connected(&net).await;
    net.lock().hosts[&1].off.store(true, Ordering::SeqCst);
    other.write_all(b"late").await.expect("the write is buffered");
    net.end(1, true);
    net.advance(100);
    assert!(futures::FutureExt::now_or_never(one.read(&mut [0; 8])).is_none());
    net.power_on(1);
    net.advance(200);
    assert!(one.read(&mut [0; 8]).await.is_err(), "the host does not know the connection");
}

#[tokio::test]
async fn connections_share_the_bandwidth_of_a_thin_link() {
    let net = Net::new(4);
    net.set_bandwidths(&BTreeMap::from([((0, 1), 100)]));
    let mut connections = [connected(&net).await, connected(&net).await];
    let mut bytes = vec![0; 200_000];
    for (sender, _) in &mut connections {
        sender.write_all(&bytes).await.expect("the window is open");
    }

    (100..1100).for_each(|now| net.advance(now));
    for (_, receiver) in &mut connections {
        let arrived = receiver.read(&mut bytes).await.expect("the connection is open");
        assert!(arrived.abs_diff(50_000) <= SEGMENT_BYTES, "{arrived} bytes in a second");
    }
}
