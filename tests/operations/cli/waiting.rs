//! With `--timeout`, a command waits for its cluster, and still writes only once.

use futures::future::join_all;
use tokio::io::{AsyncReadExt, copy, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};

use crate::common::node::url_of;
use crate::common::until::in_time;
use crate::common::world::{World, port_of};

#[tokio::test]
async fn commands_with_a_timeout_wait_for_a_cluster_that_starts() {
    let mut world = World::new();
    let mut dev = world.dev(&[]);
    let url = dev.url.clone();
    let commands = ["incr n", "status", "backup -", "watch k --limit 0", "user add ann --all"];
    let waiting = commands.map(async |command| {
        world.shell(&url, &format!("sage {command} --timeout 50s")).await.exited(0)
    });

    // The cluster starts only after a command with a shorter timeout has failed.
    let starting = async {
        world.shell(&url, "sage incr n --timeout 2s").await.refused(&["can't reach"]);
        world.start(&mut dev).await;
    };
    tokio::join!(join_all(waiting), starting);
    assert_eq!(world.sage(&url, &["get", "n"]).await.exited(0), "1\n");
}

#[tokio::test]
async fn a_write_whose_response_is_lost_is_retried_and_applied_once() {
    let mut world = World::new();
    let group = world.start_group("group", 1, &[]).await;
    let port = world.port();
    let listener = TcpListener::bind(("127.0.0.1", port)).await.expect("the port is free");
    let connect = async || {
        let (client, _) = in_time(listener.accept()).await.expect("a client");
        let server = TcpStream::connect(("127.0.0.1", port_of(group.url(0)))).await;
        (client, server.expect("the server listens"))
    };

    // The proxy closes the first connection as soon as the server responds.
    let proxy = async {
        let (mut client, mut server) = connect().await;
        let (mut response, mut request) = server.split();
        tokio::select! {
            _ = copy(&mut client, &mut request) => panic!("the client has not waited"),
            _ = response.read_u8() => drop(client),
        }
        loop {
            let (mut client, mut server) = connect().await;
            tokio::spawn(async move { copy_bidirectional(&mut client, &mut server).await });
        }
    };

    let url = url_of(port);
    let ended = tokio::select! {
        ended = world.shell(&url, "sage incr n --timeout 50s") => ended,
        never = proxy => never,
    };
    assert_eq!(ended.exited(0), "1\n");
    assert_eq!(world.sage(group.url(0), &["get", "n"]).await.exited(0), "1\n");
}
