//! A node doesn't start a write that its client abandoned during an outage.
//!
//! A *departed* client sends a write, times out and closes. The application then writes `new` at
//! another node, which must survive the end of the outage. A *patient* client waits for its reply.

use std::iter::once;
use std::time::Duration;

use rustix::process::Signal;
use sagedb_types::http::Role;
use tokio::time::sleep;

use super::routed::{NODES, RoutedCluster, Stream, Transport, address, with_router};
use super::router::{Host, Router};
use crate::cluster::nodes::nodes;
use crate::common::metrics::Metrics;
use crate::common::resp::{Client, connect};
use crate::common::tools::haproxy;
use crate::common::until::until;
use crate::common::world::World;
use crate::redis::connections::Raw;

/// Twice the shortest outage that counts as a gap.
const GAP: Duration = Duration::from_secs(1);
/// A client's timeout that ends before a node without a quorum disconnects its clients.
const SHORT_TIMEOUT: Duration = Duration::from_secs(2);
/// go-redis's default timeout, which ends after that.
const LONG_TIMEOUT: Duration = Duration::from_secs(5);

/// The write of a departed client.
struct Abandoned {
    database: u8,
    request: String,
    /// The command that stores `new`, and the command that must return it in the end.
    overwrite: String,
    read: String,
}

impl Abandoned {
    /// A write of a string. `$key` in the request stands for the key.
    fn new(key: &str, request: &str) -> Self {
        Self {
            database: 0,
            request: request.replace("$key", key),
            overwrite: format!("SET {key} new"),
            read: format!("GET {key}"),
        }
    }

    /// One write of each kind, on keys with this prefix.
    fn all_kinds(prefix: &str) -> Vec<Self> {
        let write = |kind: &str, request: &str| Self::new(&format!("{prefix}-{kind}"), request);
        let txn = format!(r#"{{"then":[{{"op":"put","key":"{prefix}-txn","value":"old"}}]}}"#);
        let set = |kind: &str| format!(r#"["SET","{prefix}-{kind}","old"]"#);
        vec![
            write("set", "SET $key old\r\n"),
            write("multi", "MULTI\r\nSET $key old\r\nEXEC\r\n"),
            write("script", "EVAL \"redis.call('set', KEYS[1], 'old')\" 1 $key\r\n"),
            Self { database: 1, ..write("flush", "FLUSHDB\r\n") },
            Self {
                overwrite: format!("RPUSH {prefix}-move new"),
                read: format!("LINDEX {prefix}-move 0"),
                ..write("move", "BLMOVE $key taken LEFT LEFT 0\r\n")
            },
            write("put", &http("PUT /kv?key=$key", "\"old\"")),
            write("delete", &http("DELETE /kv?key=$key", "")),
            write("txn", &http("POST /txn", &txn)),
            write("command", &http("POST /", &set("command"))),
            write(
                "pipeline",
                &http("POST /pipeline", &format!(r#"[["PING"],{}]"#, set("pipeline"))),
            ),
            write("multi-exec", &http("POST /multi-exec", &format!("[{}]", set("multi-exec")))),
        ]
    }

    /// Opens a connection, and uses it once, as one from a pool.
    fn connect(&self, url: &str) -> Raw {
        if self.request.contains("HTTP/1.1") {
            let mut client = Raw::sending(url, http("HEAD /health", ""));
            client.expect("HTTP/1.1 ");
            while !client.line().is_empty() {}
            return client;
        }

        let mut client = Raw::sending(url, format!("SELECT {}\r\n", self.database));
        client.expect("+OK");
        client
    }
}

fn http(target: &str, body: &str) -> String {
    let headers = "host: localhost\r\ncontent-type: application/json";
    format!("{target} HTTP/1.1\r\n{headers}\r\ncontent-length: {}\r\n\r\n{body}", body.len())
}

/// A client of another node than `victim`.
fn elsewhere(cluster: &RoutedCluster, victim: usize) -> Client<Box<dyn Stream>> {
    cluster.client(&address((victim + 1) % NODES))
}

fn overwrite(cluster: &RoutedCluster, victim: usize, writes: &[Abandoned]) {
    let mut client = elsewhere(cluster, victim);
    for write in writes {
        assert_eq!(client.call(&format!("SELECT {}", write.database)), "OK");
        let reply = client.call(&write.overwrite);
        assert!(reply == "OK" || reply == ":1", "{}: {reply}", write.overwrite);
    }
}

async fn assert_none_was_late(cluster: &RoutedCluster, writes: &[Abandoned]) {
    cluster.until_drained().await;

    let mut client = cluster.client(&address(0));
    let mut lost = Vec::new();
    for write in writes {
        assert_eq!(client.call(&format!("SELECT {}", write.database)), "OK");
        let value = client.call(&write.read);
        if value != "new" {
            lost.push(format!("{}: {value}", write.read));
        }
    }
    assert!(lost.is_empty(), "acknowledged writes are lost: {lost:?}");
}

fn peers(victim: usize) -> impl Iterator<Item = Host> {
    (0..NODES).filter(move |at| *at != victim).map(Host::Server)
}

/// The links between a node and other hosts, in both directions.
fn links(victim: usize, others: impl Iterator<Item = Host>) -> Vec<(Host, Host)> {
    let victim = Host::Server(victim);
    others.flat_map(|other| [(victim, other), (other, victim)]).collect()
}

#[test]
#[ignore = "needs network namespaces"]
fn a_frozen_node_drops_the_writes_of_departed_clients() {
    with_router(async |_| {
        let mut cluster = RoutedCluster::start(1, Transport::Plain).await;
        for role in [Role::Follower, Role::Leader] {
            let victim = cluster.node_with(role).await;
            let url = cluster.url(victim).to_owned();
            let mut writes = Abandoned::all_kinds(&format!("{role:?}-pooled"));
            let mut departed: Vec<Raw> = writes.iter().map(|write| write.connect(&url)).collect();
            let mut patient = cluster.client(&address(victim));

            // The kernel still accepts connections, but a `SELECT` would get no reply.
            cluster.signal(victim, Signal::STOP);
            let fresh = Abandoned::all_kinds(&format!("{role:?}-fresh"));
            writes.extend(fresh.into_iter().filter(|write| write.database == 0));
            departed.resize_with(writes.len(), || Raw::connect(&url).expect("connected"));
            for (client, write) in departed.iter_mut().zip(&writes) {
                client.send(&write.request);
            }
            patient.send(&format!("INCR {role:?}"));
            let mut patient_http = [("PUT /kv?key=patient", "1"), ("POST /", r#"["INCR","n"]"#)]
                .map(|(target, body)| Raw::sending(&url, http(target, body)));

            sleep(GAP).await;
            drop(departed);
            overwrite(&cluster, victim, &writes);
            cluster.signal(victim, Signal::CONT);

            assert_eq!(patient.next(), ":1");
            for client in &mut patient_http {
                client.expect("HTTP/1.1 200");
            }
            assert_none_was_late(&cluster, &writes).await;
        }
    });
}

/// Cuts a node from its peers and from `also`, while clients abandon writes of all kinds.
async fn abandon_during_partition(router: &Router, role: Role, also: Option<Host>) {
    let cluster = RoutedCluster::start(1, Transport::Plain).await;
    for timeout in [LONG_TIMEOUT, SHORT_TIMEOUT] {
        let victim = cluster.node_with(role).await;
        let writes = Abandoned::all_kinds(&format!("{timeout:?}"));
        let mut departed: Vec<Raw> =
            writes.iter().map(|write| write.connect(cluster.url(victim))).collect();

        let partition = router.cut(links(victim, peers(victim).chain(also))).expect("a partition");
        for (client, write) in departed.iter_mut().zip(&writes) {
            client.send(&write.request);
        }
        sleep(timeout).await;
        drop(departed);
        overwrite(&cluster, victim, &writes);
        drop(partition);

        assert_none_was_late(&cluster, &writes).await;
    }
}

/// The writes wait in the node's retry loops.
#[test]
#[ignore = "needs network namespaces"]
fn a_leader_cut_from_its_peers_drops_the_writes_of_departed_clients() {
    with_router(async |router| abandon_during_partition(router, Role::Leader, None).await);
}

/// The writes also wait in the node's kernel, on their way to the leader.
#[test]
#[ignore = "needs network namespaces"]
fn a_follower_cut_from_its_peers_drops_the_writes_of_departed_clients() {
    with_router(async |router| abandon_during_partition(router, Role::Follower, None).await);
}

/// The writes wait in the clients' kernel, and may arrive when the node has recovered.
#[test]
#[ignore = "needs network namespaces"]
fn a_leader_cut_from_all_hosts_drops_the_writes_of_departed_clients() {
    with_router(async |router| {
        abandon_during_partition(router, Role::Leader, Some(Host::Clients)).await;
    });
}

/// The writes reach the node, but the closes are retransmitted only after it has recovered.
#[test]
#[ignore = "needs network namespaces"]
fn a_node_drops_the_writes_of_departed_clients_whose_closes_were_lost() {
    with_router(async |router| {
        let cluster = RoutedCluster::start(1, Transport::Plain).await;
        let victim = cluster.node_with(Role::Leader).await;
        let writes = Abandoned::all_kinds("key");
        let mut departed: Vec<Raw> =
            writes.iter().map(|write| write.connect(cluster.url(victim))).collect();

        let from_peers = router.cut(links(victim, peers(victim))).expect("a partition");
        for (client, write) in departed.iter_mut().zip(&writes) {
            client.send(&write.request);
        }
        let from_clients = router.cut(links(victim, once(Host::Clients))).expect("a partition");
        sleep(LONG_TIMEOUT).await;
        drop(departed);
        overwrite(&cluster, victim, &writes);

        // Meanwhile, the clients' kernel backs off.
        drop(from_peers);
        sleep(GAP * 2).await;
        drop(from_clients);
        assert_none_was_late(&cluster, &writes).await;
    });
}

/// Sends pipelines of 1 MB to a frozen node, directly and through a proxy. They exceed the receive
/// window, so a close arrives only after the node has read most of a pipeline.
async fn send_long_pipelines(transport: Transport) {
    const COMMANDS: usize = 1000;
    // The clients must not block while they send.
    std::fs::write("/proc/sys/net/ipv4/tcp_wmem", "4096 4194304 4194304").expect("a sysctl");
    let mut cluster = RoutedCluster::start(1, transport).await;
    let victim = cluster.node_with(Role::Leader).await;
    let (_proxy, proxy_port) = haproxy(&mut cluster.world, &address(victim)).await;
    let routes = [address(victim), format!("127.0.0.1:{proxy_port}")];
    let mut departed = routes.each_ref().map(|route| cluster.client(route));
    let mut patient = routes.each_ref().map(|route| cluster.client(route));

    cluster.signal(victim, Signal::STOP);
    let element = "x".repeat(1000);
    for (at, route) in routes.iter().enumerate() {
        for _ in 0..COMMANDS {
            departed[at].send(&format!("RPUSH departed-{route} {element}"));
            patient[at].send(&format!("RPUSH patient-{route} {element}"));
        }
    }
    sleep(GAP).await;
    drop(departed);
    cluster.signal(victim, Signal::CONT);

    for client in &mut patient {
        for length in 1..=COMMANDS {
            assert_eq!(client.next(), format!(":{length}"));
        }
    }
    cluster.until_drained().await;
    let executed = routes.map(|route| patient[0].call(&format!("LLEN departed-{route}")));
    assert_eq!(executed, [":0", ":0"], "directly, and behind the proxy");
}

#[test]
#[ignore = "needs HAProxy and network namespaces"]
fn after_a_gap_a_long_pipeline_executes_only_for_a_patient_client() {
    with_router(async |_| send_long_pipelines(Transport::Plain).await);
}

#[test]
#[ignore = "needs HAProxy and network namespaces"]
fn after_a_gap_a_long_pipeline_over_tls_executes_only_for_a_patient_client() {
    with_router(async |_| send_long_pipelines(Transport::Tls).await);
}

#[test]
#[ignore = "needs network namespaces"]
fn a_dropped_write_gets_an_error_is_counted_and_ends_its_pipeline() {
    with_router(async |_| {
        let mut cluster = RoutedCluster::start(1, Transport::Plain).await;
        let victim = cluster.node_with(Role::Follower).await;
        let url = cluster.url(victim).to_owned();

        cluster.signal(victim, Signal::STOP);
        let pipeline = "SET b 1\r\nSELECT 0\r\nSET c 1\r\nCONFIG SET redeliver-keys late\r\n";
        let requests = ["SET a 1\r\n", pipeline, &http("PUT /kv?key=d", "1")];
        let mut clients = requests.map(|request| Raw::sending(&url, request));
        clients.iter_mut().for_each(Raw::half_close);
        sleep(GAP).await;
        cluster.signal(victim, Signal::CONT);

        let [single, pipelined, over_http] = clients.each_mut().map(Raw::rest);
        for replies in [&single, &pipelined] {
            assert!(replies.starts_with("-UNAVAILABLE "), "{replies:?}");
        }

        cluster.until_drained().await;
        let mut client = elsewhere(&cluster, victim);
        assert_eq!(client.call("EXISTS a b c d"), ":0");
        assert_eq!(client.call("CONFIG GET redeliver-keys"), "[redeliver-keys ]");

        assert!(over_http.starts_with("HTTP/1.1 503"), "{over_http:?}");
        let metrics = Metrics::of(&cluster.world.http, &url).await;
        let counted = metrics.value("sage_abandoned_writes_total");
        assert!(counted >= Some(3.0), "{counted:?}");

        // `SELECT` was accepted at its admission, before the first write was dropped.
        let codes: Vec<_> = pipelined.lines().filter_map(|reply| reply.split(' ').next()).collect();
        assert_eq!(codes, ["-UNAVAILABLE", "+OK", "-UNAVAILABLE", "-UNAVAILABLE"], "{pipelined:?}");
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: 127.0.0.2")]
async fn without_a_gap_a_client_may_send_and_close() {
    let mut world = World::new();
    let nodes = nodes(&mut world, 3, &[]).await;
    let mut reader = connect(&nodes[0].url);
    for node in &nodes {
        // A busy machine has gaps of its own.
        until("ten writes in a row execute", async || {
            for _ in 0..10 {
                drop(Raw::sending(&node.url, "RPUSH jobs x\r\n"));
                let reply = reader.call("BLPOP jobs 2");
                if reply != "[jobs x]" {
                    return Err(reply);
                }
            }
            Ok(())
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: 127.0.0.2"]
async fn a_frozen_node_drops_abandoned_commands_that_write_no_key() {
    let mut world = World::new();
    let mut nodes = nodes(&mut world, 3, &[]).await;
    let url = nodes[0].url.clone();
    let process = nodes[0].process.as_mut().expect("it runs");
    let commands = [
        "CLIENT KILL TYPE pubsub",
        "CLIENT PAUSE 1 WRITE",
        "CLIENT UNBLOCK 1",
        "CLIENT UNPAUSE",
        "SCRIPT KILL",
        "SCRIPT FLUSH",
        "FUNCTION KILL",
        "CONFIG RESETSTAT",
        "CONFIG SET slowlog-max-len 1",
        "SLOWLOG RESET",
        "ACL LOG RESET",
        "PUBLISH channel late",
    ];

    process.signal(Signal::STOP);
    let mut clients = commands.map(|command| Raw::sending(&url, format!("{command}\r\n")));
    sleep(GAP).await;
    clients.iter_mut().for_each(Raw::half_close);
    process.signal(Signal::CONT);

    let replies = commands.into_iter().zip(clients.iter_mut().map(Raw::line));
    let executed: Vec<_> =
        replies.filter(|(_, reply)| !reply.starts_with("-UNAVAILABLE ")).collect();
    assert!(executed.is_empty(), "{executed:?}");
}

/// The client has a very short deadline, and the failover is much shorter than half a second.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_that_finds_no_leader_is_dropped_if_its_client_closes() {
    let mut world = World::new();
    let ([mut group], coordinator) = world.cluster([3]).await;
    group.until_all_vote().await;
    let url = &coordinator.url;
    let mut patient = connect(url);
    assert_eq!(patient.call("SET k first"), "OK");

    let retries = async || Metrics::of(&world.http, url).await.value("sage_retries_total");
    let retries_before = retries().await;

    // The election can't end before the client has closed.
    let leader = group.leader().await;
    let voter = group.others(leader)[0];
    group.signal(voter, Signal::STOP);
    group.kill(leader);
    let mut departed = Raw::sending(url, "SET k old\r\n");
    until("the write has missed the leader", async || {
        if retries().await > retries_before { Ok(()) } else { Err("no retry".to_owned()) }
    })
    .await;
    departed.half_close();
    patient.send("SET k new");
    group.signal(voter, Signal::CONT);

    departed.expect("-UNAVAILABLE ");
    assert_eq!(patient.next(), "OK");
    assert_eq!(patient.call("GET k"), "new");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_client_may_send_and_close_during_a_handover() {
    let mut world = World::new();
    let ([group], coordinator) = world.cluster([3]).await;
    group.until_all_vote().await;

    // A busy machine has gaps of its own, so a round with a drop is repeated, but only twice.
    for _ in 0..3 {
        let mut clients = Vec::new();
        let sending = async {
            loop {
                let mut client = Raw::sending(&coordinator.url, "INCR sent\r\n");
                client.half_close();
                clients.push(client);
                sleep(Duration::from_millis(2)).await;
                if clients.len() > 100 && !clients.remove(0).line().starts_with(':') {
                    break;
                }
            }
        };
        let handing_over = async {
            for _ in 0..3 {
                let next = group.url(group.follower().await);
                world.sage(next, &["member", "lead", next]).await.exited(0);
            }
        };

        let has_dropped = tokio::select! {
            () = sending => true,
            () = handing_over => clients.iter_mut().any(|client| !client.line().starts_with(':')),
        };
        if !has_dropped {
            return;
        }
    }
    panic!("each round of handovers has dropped a write");
}

/// The connections don't resume in the order in which their writes were sent.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_frozen_lone_node_drops_the_writes_of_departed_clients() {
    let mut world = World::new();
    let mut node = nodes(&mut world, 1, &[]).await.remove(0);
    let process = node.process.as_mut().expect("it runs");
    let writes = Abandoned::all_kinds("key");
    let mut departed: Vec<Raw> = writes.iter().map(|write| write.connect(&node.url)).collect();

    process.signal(Signal::STOP);
    for (client, write) in departed.iter_mut().zip(&writes) {
        client.send(&write.request);
    }
    sleep(GAP).await;
    departed.iter_mut().for_each(Raw::half_close);

    let mut patient = connect(&node.url);
    for write in &writes {
        patient.send(&format!("SELECT {}", write.database));
        patient.send(&write.overwrite);
    }
    process.signal(Signal::CONT);

    for write in &writes {
        assert_eq!(patient.next(), "OK");
        assert!(["OK", ":1"].contains(&&*patient.next()), "{}", write.overwrite);
    }
    for (client, write) in departed.iter_mut().zip(&writes) {
        // Whether an executed write comes last is chance, so each must have been dropped. The
        // client of a blocking command may get no reply.
        let replies = client.rest();
        let is_dropped = replies.contains("UNAVAILABLE ") || replies.starts_with("HTTP/1.1 503");
        let is_cancelled = replies.is_empty() && write.request.starts_with("BLMOVE");
        assert!(is_dropped || is_cancelled, "{:?}: {replies:?}", write.request);

        patient.call(&format!("SELECT {}", write.database));
        assert_eq!(patient.call(&write.read), "new", "{:?}", write.request);
    }
}

/// Cuts links, and sends `request` for several clients at once, each with its own `$key`. Half of
/// them depart. The request must append `x` to that key, and reply with `replies`.
async fn share_during_partition(
    cluster: &mut RoutedCluster,
    router: &Router,
    victim: usize,
    cut: Vec<(Host, Host)>,
    request: &str,
    replies: &[&str],
) {
    const PAIRS: usize = 4;
    assert_eq!(elsewhere(cluster, victim).call("FLUSHDB"), "OK");
    let writes: Vec<Abandoned> =
        (0..PAIRS).map(|at| Abandoned::new(&format!("departed-{at}"), request)).collect();
    let connect = |write: &Abandoned| write.connect(cluster.url(victim));
    let mut departed: Vec<Raw> = writes.iter().map(connect).collect();
    let mut patient: Vec<Raw> = writes.iter().map(connect).collect();

    // A stop that is too short for a gap lets the node find all commands at once.
    let partition = router.cut(cut).expect("a partition");
    cluster.signal(victim, Signal::STOP);
    for at in 0..PAIRS {
        patient[at].send(request.replace("$key", &format!("patient-{at}")));
        departed[at].send(&writes[at].request);
    }
    cluster.signal(victim, Signal::CONT);

    sleep(SHORT_TIMEOUT).await;
    drop(departed);
    overwrite(cluster, victim, &writes);
    drop(partition);

    let executed: Vec<bool> =
        patient.iter_mut().map(|client| has_executed(client, replies)).collect();
    assert_none_was_late(cluster, &writes).await;
    let mut client = elsewhere(cluster, victim);
    for (at, was_executed) in executed.into_iter().enumerate() {
        let expected = if was_executed { "x" } else { "nil" };
        assert_eq!(client.call(&format!("GET patient-{at}")), expected);
    }
}

/// Reads the replies of a patient client. On a busy machine, the outage may outlast the server's
/// deadline. The departure of another client is no reason for a refusal.
fn has_executed(client: &mut Raw, replies: &[&str]) -> bool {
    for expected in replies {
        let reply = client.line();
        if reply.starts_with("-LOADING command not executed") && !reply.contains("client") {
            return false;
        }
        assert_eq!(reply, *expected);
    }
    true
}

#[test]
#[ignore = "needs network namespaces"]
fn a_shared_request_executes_once_for_patient_clients_and_never_late_for_departed_ones() {
    with_router(async |router| {
        let mut cluster = RoutedCluster::start(1, Transport::Plain).await;
        let append = "APPEND $key x\r\n";

        // The request is never committed.
        let leader = cluster.node_with(Role::Leader).await;
        let cut = links(leader, peers(leader));
        share_during_partition(&mut cluster, router, leader, cut, append, &[":1"]).await;

        // The request is committed, and only its reply is lost.
        let follower = cluster.node_with(Role::Follower).await;
        let cut = peers(follower).map(|peer| (peer, Host::Server(follower))).collect();
        share_during_partition(&mut cluster, router, follower, cut, append, &[":1"]).await;
    });
}

#[test]
#[ignore = "needs network namespaces"]
fn a_merged_cross_shard_transaction_commits_only_for_patient_clients() {
    with_router(async |router| {
        let mut cluster = RoutedCluster::start(3, Transport::Plain).await;
        let victim = cluster.node_with(Role::Leader).await;

        // All transactions contend for the same keys of several shards.
        let request = "MULTI\r\nMSET a 1 b 1 c 1 d 1 e 1 f 1 g 1 h 1\r\nAPPEND $key x\r\nEXEC\r\n";
        let replies = ["+OK", "+QUEUED", "+QUEUED", "*2", "+OK", ":1"];
        let cut = links(victim, peers(victim));
        share_during_partition(&mut cluster, router, victim, cut, request, &replies).await;
    });
}
