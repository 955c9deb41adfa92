//! Clients that take every connection they can get: they must not prevent an election, use up the
//! files that the log needs, or shut out other clients.

use std::time::Duration;

use sagedb_types::http::ClusterBody;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use crate::common::group::Group;
use crate::common::http::{Http, fetch};
use crate::common::node::url_of;
use crate::common::resp::connect;
use crate::common::until::{in_time, until};
use crate::common::world::World;

/// The number of files that each server may open.
const FILES: usize = 256;
/// The number of connections to each server.
const CROWD: usize = FILES + 64;
/// The pause of a client before it connects again.
const PAUSE: Duration = Duration::from_millis(500);

const SILENCE: &str = "";
const HALF_A_REQUEST: &str = "GET /kv?key=k HTTP/1.1\r\nhost: localhost\r\n";
const WATCH: &str = "GET /watch?key=k HTTP/1.1\r\nhost: localhost\r\n\r\n";
const HALF_A_VALUE: &str =
    "PUT /kv?key=k&timeout=60s HTTP/1.1\r\nhost: localhost\r\ncontent-length: 9\r\n\r\nhalf";

/// Opens connections to each server and sends `sent` on each. When the server closes one, the
/// client leaves, or connects again after a pause.
async fn crowd(urls: &[String], sent: &'static str, pause: Option<Duration>) -> JoinSet<()> {
    let mut clients = JoinSet::new();
    let (connected, mut connections) = tokio::sync::mpsc::channel(CROWD);
    for url in urls.iter().flat_map(|url| std::iter::repeat_n(url, CROWD)) {
        let address = url.trim_start_matches("http://").to_owned();
        let connected = connected.clone();
        clients.spawn(async move {
            loop {
                if let Ok(mut socket) = TcpStream::connect(&address).await {
                    socket.write_all(sent.as_bytes()).await.ok();
                    connected.send(()).await.ok();
                    while socket.read(&mut [0; 1024]).await.is_ok_and(|read| read > 0) {}
                }
                let Some(pause) = pause else { return };
                tokio::time::sleep(pause).await;
            }
        });
    }
    for _ in 0..urls.len() * CROWD {
        in_time(connections.recv()).await.expect("every client connects");
    }
    clients
}

async fn start_group(world: &mut World, replicas: usize) -> Group {
    let mut group = world.group("group", replicas, &[]);
    group.limit_files(FILES);
    group.start_all();
    group.until_ready().await;
    group
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_leader_is_replaced_while_clients_take_every_connection() {
    let mut world = World::new();
    let mut group = start_group(&mut world, 3).await;
    let coordinator = world.start_coordinator([&group]).await;
    for sent in [SILENCE, HALF_A_REQUEST, WATCH] {
        let old = group.leader().await;
        let _crowd = crowd(&group.urls(), sent, Some(PAUSE)).await;
        until("a write succeeds", async || {
            world.http.put(&coordinator.url, "k", "before").await.check(200)
        })
        .await;
        group.kill(old);
        until("another replica leads", async || {
            world.http.put(&coordinator.url, "k", "after").await.check(200)
        })
        .await;
        // A replica that starts among them reaches the others too.
        group.start(old);
        until("all replicas have the same state", async || {
            let url = format!("{}/cluster", coordinator.url);
            let cluster = world.http.call("GET", &url, "").await.check(200)?;
            let body: ClusterBody = serde_json::from_slice(&cluster.body).expect("a cluster");
            let applied: Vec<_> = body.groups[0].replicas.iter().map(|it| it.applied).collect();
            let same = applied.len() == 3 && applied.iter().all(|it| *it == applied[0]);
            if same { Ok(()) } else { Err(cluster.text()) }
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn active_clients_and_the_log_work_while_idle_clients_connect() {
    let mut world = World::new();
    let group = start_group(&mut world, 1).await;
    let address = group.url(0).trim_start_matches("http://").to_owned();
    // This client begins its second request before the crowd arrives and completes it afterwards.
    let mut slow = TcpStream::connect(&address).await.expect("the server listens");
    let begun = [HALF_A_REQUEST, "\r\n", HALF_A_REQUEST].concat();
    slow.write_all(begun.as_bytes()).await.expect("the server reads");
    let mut status = [0; 12];
    slow.read_exact(&mut status).await.expect("a response");
    let _crowd = crowd(&group.urls(), SILENCE, None).await;
    // Every third value needs another segment of the log, which is a new file.
    let value = "x".repeat(6 * 1024 * 1024);
    for number in 0..9 {
        let key = format!("k{number}");
        world.http.put(group.url(0), &key, &value).await.expect(200);
        Http::new().get(group.url(0), &key).await.expect(200);
    }
    slow.write_all(b"\r\n").await.expect("the server reads");
    let mut responses = Vec::new();
    while responses.windows(status.len()).all(|bytes| bytes != status) {
        assert_ne!(slow.read_buf(&mut responses).await.expect("a response"), 0, "closed");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_is_refused_while_all_others_are_busy() {
    let mut world = World::new();
    let group = start_group(&mut world, 1).await;
    let busy = crowd(&group.urls(), HALF_A_VALUE, None).await;
    let refused = until("every connection is busy", async || {
        Http::new().put(group.url(0), "k", "v").await.check(503)
    })
    .await;
    assert_eq!(refused.json()["code"], "overloaded", "{refused:?}");
    assert_eq!(refused.json()["outcome"], "not_applied", "{refused:?}");
    assert_eq!(refused.header("retry-after"), Some("1"));
    assert_eq!(refused.header("connection"), Some("close"));
    Http::new().call("GET", &format!("{}/health", group.url(0)), "").await.expect(200);
    drop(busy);
    until("a client is accepted again", async || {
        Http::new().put(group.url(0), "k", "v").await.check(200)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn watchers_leave_connections_for_other_clients() {
    let mut world = World::new();
    let group = start_group(&mut world, 1).await;
    let _watchers = crowd(&group.urls(), WATCH, None).await;
    until("a watcher is refused", async || {
        let url = format!("{}/watch?key=k&timeout=1s", group.url(0));
        Http::new().call("HEAD", &url, "").await.check(503)
    })
    .await;
    until("another client is served", async || {
        Http::new().put(group.url(0), "k", "v").await.check(200)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn clients_without_a_password_neither_evict_nor_shut_out_authenticated_ones() {
    /// After this time, an authenticated client may evict an idle one.
    const IDLE: Duration = Duration::from_millis(5200);

    let mut world = World::new();
    let [port, cluster_port] = [world.port(), world.port()];
    let args = format!("node --join 127.0.0.1:{port} --data d --redis-cluster-port {cluster_port}");
    let node = world.server(port, &args.split(' ').collect::<Vec<_>>());
    let mut group = Group { nodes: vec![node], http: world.http.clone() };
    group.limit_files(FILES);
    group.start_all();
    group.until_ready().await;

    let urls = [port, cluster_port].map(url_of);
    assert_eq!(connect(&urls[0]).call("ACL SETUSER default >secret"), "OK");
    let log_in = |url: &String| {
        let mut client = connect(url);
        let reply = client.call("AUTH secret");
        if reply == "OK" { Ok(client) } else { Err(reply) }
    };
    let clients: Result<Vec<_>, _> = urls.iter().cycle().take(20).map(log_in).collect();
    let mut clients = clients.expect("slots are free");
    tokio::time::sleep(IDLE).await;

    for sent in ["PING\r\n", "AUTH wrong\r\n", WATCH] {
        let _crowd = crowd(&urls, sent, None).await;
        for url in &urls {
            until("a new client logs in", async || log_in(url)).await;
        }
        until("a new HTTP client is served", async || {
            let request = Http::new().client.get(format!("{}/count", urls[0]));
            let response = fetch(request.bearer_auth("secret")).await;
            response.map_err(|error| error.to_string())?.check(200)
        })
        .await;
    }
    for client in &mut clients {
        assert_eq!(client.call("PING"), "PONG");
    }

    // The limit still holds for authenticated clients.
    let too_many: Result<Vec<_>, _> = urls.iter().cycle().take(CROWD).map(log_in).collect();
    assert_eq!(too_many.err().as_deref(), Some("ERR"));
}
