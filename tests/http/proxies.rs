//! Proxies from the environment are never used for connections on one machine.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;

use crate::common::node::Node;
use crate::common::until::until;
use crate::common::world::World;

/// A URL where no proxy listens.
const UNREACHABLE: &str = "http://127.0.0.1:9";
const EVERYWHERE: [(&str, &str); 4] = [
    ("http_proxy", UNREACHABLE),
    ("HTTP_PROXY", UNREACHABLE),
    ("all_proxy", UNREACHABLE),
    ("ALL_PROXY", UNREACHABLE),
];

fn set_proxies(node: &mut Node) {
    node.launch.env.extend(EVERYWHERE.map(|(name, proxy)| (name.into(), proxy.into())));
}

#[tokio::test]
async fn servers_and_clients_on_one_machine_use_no_proxy() {
    let mut world = World::new();
    let mut group = world.group("group", 3, &[]);
    group.nodes.iter_mut().for_each(set_proxies);
    group.start_all();
    let mut coordinator = world.coordinator(group.urls());
    let mut dev = world.dev(&["--shards", "1"]);
    for server in [&mut coordinator, &mut dev] {
        set_proxies(server);
        world.start(server).await;
    }
    let localhost = coordinator.url.replace("127.0.0.1", "localhost");
    for url in [&coordinator.url, &localhost] {
        world.sage_with(url, &["put", "k", "v"], &EVERYWHERE).await.exited(0);
    }
}

#[tokio::test]
async fn clients_use_the_proxy_of_the_environment() {
    let mut world = World::new();
    let group = world.start_group("group", 1, &["--insecure"]).await;
    // A server accepts absolute request targets, as a proxy does, and then any host.
    let env = [("http_proxy", group.url(0)), ("HTTP_PROXY", group.url(0))];
    let put = ["put", "k", "v"];
    world.sage_with("http://sage.invalid:4000", &put, &env).await.exited(0);
    world.http.get(group.url(0), "k").await.expect(200);
}

/// A proxy that refuses every request.
fn refusing_proxy() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let url = format!("http://{}", listener.local_addr().expect("an address"));
    std::thread::spawn(move || {
        for mut client in listener.incoming().flatten() {
            let lines = BufReader::new(&client).lines();
            lines.take_while(|line| line.as_ref().is_ok_and(|line| !line.is_empty())).count();
            client.write_all(b"HTTP/1.1 502 Bad Gateway\r\ncontent-length: 4\r\n\r\noops").ok();
        }
    });
    url
}

#[tokio::test]
async fn an_error_of_a_proxy_names_the_proxy() {
    let world = World::new();
    let refusing = refusing_proxy();
    let url = "http://sage.invalid:4000";
    let get = ["get", "k"];
    for (name, proxy) in
        [("http_proxy", UNREACHABLE), ("ALL_PROXY", UNREACHABLE), ("http_proxy", &refusing)]
    {
        let ended = world.sage_with(url, &get, &[(name, proxy)]).await;
        ended.refused(&[url, &format!("through the proxy {proxy}")]);
    }
    // In a CGI program, `HTTP_PROXY` is the `Proxy` header of a client.
    let cgi = [("REQUEST_METHOD", "GET"), ("HTTP_PROXY", UNREACHABLE)];
    let ended = world.sage_with(url, &get, &cgi).await;
    assert!(!ended.stderr.contains(UNREACHABLE), "{ended:?}");
}

#[tokio::test]
async fn servers_use_the_proxy_of_their_flag() {
    let mut world = World::new();
    let group = world.start_group("group", 1, &[]).await;
    let mut coordinator = world.coordinator(group.urls());
    coordinator.launch.args.extend(["--proxy".into(), UNREACHABLE.into()]);
    coordinator.start().expect("the coordinator can be started");
    until("the coordinator logs that it can't reach the proxy", async || {
        let log = std::fs::read_to_string(coordinator.launch.log()).unwrap_or_default();
        let named = log.contains(&format!("{} (through the proxy {UNREACHABLE})", group.url(0)));
        if named { Ok(()) } else { Err(log) }
    })
    .await;

    let mut group = world.group("proxied", 2, &["--proxy", UNREACHABLE]);
    group.start(0);
    until("the replica logs that it can't reach the proxy", async || {
        let log = group.log(0);
        let named = log.contains(&format!("{} (through the proxy {UNREACHABLE})", group.url(1)));
        if named { Ok(()) } else { Err(log) }
    })
    .await;
}
