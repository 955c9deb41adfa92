//! Unauthenticated clients can't use the peer protocol, and can do no harm at its port. Nor can
//! Redis clients.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures::StreamExt;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rcgen::{BasicConstraints, Certificate, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use rustls::crypto::ring::sign::any_supported_type;
use rustls::pki_types::{PrivateKeyDer, ServerName};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, ClientConnection};
use sagedb_base::tls::{connect, trusting};
use sagedb_types::clock::{Clock, SystemClock};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use crate::common::node::Node;
use crate::common::until::{in_time, until};
use crate::common::world::{World, port_of};

/// How many connections hostile clients open; `SAGE_HOSTILE_CONNECTIONS` sets another number.
const CONNECTIONS: usize = 500;
const AT_A_TIME: usize = 16;
/// How long a hostile client waits for an answer to noise.
const TIMEOUT: Duration = Duration::from_millis(100);
/// What the server may use, in kB. An idle one uses about a tenth of it.
const MEMORY_KB_MAX: u64 = 400_000;

const READY: &str = "GET /ready HTTP/1.0\r\n\r\n";
const UPGRADE: &str =
    "GET /rpc HTTP/1.1\r\nhost: x\r\nconnection: upgrade\r\nupgrade: sage-rpc/1\r\n\r\n";

/// Signs certificates.
pub(crate) struct Authority {
    issuer: Issuer<'static, KeyPair>,
    pub(crate) own: Certificate,
}

impl Authority {
    pub(crate) fn new(name: &str) -> Self {
        Self::expiring(name, 10_000, None)
    }

    /// An authority that expires in so many days. With a parent, it is an intermediate one.
    pub(crate) fn expiring(name: &str, days: i64, parent: Option<&Self>) -> Self {
        let key = KeyPair::generate().expect("a key");
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(1));
        params.not_after = in_days(days).into();
        let own = match parent {
            Some(parent) => params.signed_by(&key, &parent.issuer),
            None => params.self_signed(&key),
        };
        Self { own: own.expect("a certificate"), issuer: Issuer::new(params, key) }
    }

    /// A certificate for this machine that expires in so many days.
    pub(crate) fn sign(&self, days: i64) -> (Certificate, KeyPair) {
        self.sign_for("127.0.0.1", days)
    }

    pub(crate) fn sign_for(&self, host: &str, days: i64) -> (Certificate, KeyPair) {
        let key = KeyPair::generate().expect("a key");
        let mut params = CertificateParams::new([host.into()]).expect("an address");
        params.not_after = in_days(days).into();
        (params.signed_by(&key, &self.issuer).expect("a certificate"), key)
    }
}

fn in_days(days: i64) -> SystemTime {
    let time = SystemClock.now_ms().saturating_add_signed(days * 24 * 60 * 60 * 1000);
    UNIX_EPOCH + Duration::from_millis(time)
}

/// The settings of a client that shows a certificate.
fn showing(config: &ClientConfig, certificate: Vec<u8>, key: &KeyPair) -> ClientConfig {
    let key = PrivateKeyDer::try_from(key.serialize_der()).expect("a key");
    let key = any_supported_type(&key).expect("a supported key");
    let identity = SingleCertAndKey::from(CertifiedKey::new(vec![certificate.into()], key));
    let mut config = config.clone();
    config.client_auth_cert_resolver = Arc::new(identity);
    config
}

/// A replica with a certificate of `authority` that expires in so many days, and the settings of
/// clients that trust it.
pub(crate) async fn start(
    world: &mut World,
    authority: &Authority,
    days: i64,
) -> (Node, ClientConfig) {
    let directory = world.directory().join("certs");
    fs::create_dir(&directory).expect("a directory");
    let (certificate, key) = authority.sign(days);
    let files = [
        ("ca.pem", authority.own.pem()),
        ("a.pem", certificate.pem()),
        ("a.key", key.serialize_pem()),
    ];
    for (name, text) in files {
        fs::write(directory.join(name), text).expect("a file");
    }
    let mut node = world.group("red", 1, &[]).nodes.remove(0);
    node.secure("certs", "a", None);
    node.start().expect("the server can be started");
    let config = trusting(Some(&directory.join("ca.pem"))).expect("an authority");
    until_ready(&node, &config).await;
    (node, config)
}

async fn until_ready(node: &Node, config: &ClientConfig) {
    until("the server is ready", async || {
        let response = ask(&node.url, config, READY.as_bytes()).await;
        if response.starts_with("HTTP/1.0 200") { Ok(()) } else { Err(response) }
    })
    .await;
}

/// Sends bytes over TLS and returns the answer, or why there is none.
async fn ask(url: &str, config: &ClientConfig, bytes: &[u8]) -> String {
    let answer = async {
        let socket = TcpStream::connect(("127.0.0.1", port_of(url))).await?;
        let mut stream = connect(config, "127.0.0.1", socket).await?;
        stream.write_all(bytes).await?;
        let mut answer = vec![0; 1024];
        let length = stream.read(&mut answer).await?;
        answer.truncate(length);
        std::io::Result::Ok(String::from_utf8_lossy(&answer).into_owned())
    };
    answer.await.unwrap_or_else(|error| error.to_string())
}

#[tokio::test]
async fn only_a_valid_certificate_opens_the_protocol_between_processes() {
    let mut world = World::new();
    let ours = Authority::new("ours");
    let other = Authority::new("other");
    let (node, anonymous) = start(&mut world, &ours, 4000).await;
    let with = |(certificate, key): (Certificate, KeyPair)| {
        showing(&anonymous, certificate.der().to_vec(), &key)
    };
    for (config, answer) in [
        (with(ours.sign(4000)), "HTTP/1.1 101 "),
        (with(ours.sign(-1)), "CertificateExpired"),
        (with(other.sign(4000)), "UnknownCA"),
        (anonymous.clone(), "HTTP/1.1 403 "),
    ] {
        let seen = in_time(ask(&node.url, &config, UPGRADE.as_bytes())).await;
        assert!(seen.contains(answer), "{seen:?} instead of {answer}");
    }
}

/// Corrupts some bytes, or cuts the end off.
fn corrupt(rng: &mut StdRng, bytes: &mut Vec<u8>) {
    for _ in 0..rng.random_range(0..8) {
        let at = rng.random_range(0..bytes.len());
        bytes[at] = rng.random();
    }
    if rng.random_ratio(1, 4) {
        bytes.truncate(rng.random_range(1..=bytes.len()));
    }
}

/// What a client sends before it has shown a valid certificate: to TLS, or through it.
async fn attack(seed: u64, port: u16, config: &ClientConfig, frames: &[Vec<u8>]) {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut socket = TcpStream::connect(("127.0.0.1", port)).await.expect("the server accepts");
    let mut answer = Vec::new();
    if rng.random() {
        let name = ServerName::try_from("127.0.0.1").expect("an address");
        let mut client = ClientConnection::new(Arc::new(config.clone()), name).expect("a client");
        let mut hello = Vec::new();
        client.write_tls(&mut hello).expect("a buffer");
        corrupt(&mut rng, &mut hello);
        socket.write_all(&hello).await.ok();
        timeout(TIMEOUT, socket.read_to_end(&mut answer)).await.ok();
        return;
    }
    let (certificate, key) = Authority::new("foreign").sign(4000);
    let mut certificate = certificate.der().to_vec();
    corrupt(&mut rng, &mut certificate);
    let config = if rng.random() { showing(config, certificate, &key) } else { config.clone() };
    let Ok(Ok(mut stream)) = timeout(TIMEOUT * 10, connect(&config, "127.0.0.1", socket)).await
    else {
        return;
    };
    let mut bytes = UPGRADE.as_bytes().to_vec();
    if rng.random() {
        corrupt(&mut rng, &mut bytes);
    }
    for _ in 0..rng.random_range(0..4) {
        bytes.extend(&frames[rng.random_range(0..frames.len())]);
    }
    stream.write_all(&bytes).await.ok();
    timeout(TIMEOUT, stream.read_to_end(&mut answer)).await.ok();
    assert!(!answer.starts_with(b"HTTP/1.1 101"), "seed {seed} has opened the protocol");
}

/// The number of connections that hostile clients open.
fn connections() -> usize {
    let connections =
        std::env::var("SAGE_HOSTILE_CONNECTIONS").ok().and_then(|text| text.parse().ok());
    connections.unwrap_or(CONNECTIONS)
}

/// The most memory that a process has used, in kB.
pub(crate) fn memory_kb(node: &Node) -> u64 {
    let pid = node.process.as_ref().expect("it runs").child.id();
    let status = fs::read_to_string(format!("/proc/{pid}/status")).expect("it runs");
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    let kb = peak.and_then(|peak| peak.trim().trim_end_matches(" kB").parse().ok());
    kb.expect("a number")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: /proc")]
async fn no_unauthenticated_input_harms_a_server() {
    let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz/corpus");
    let seeds = ["handshake", "frame", "peer"].map(|kind| corpus.join(kind));
    let files = seeds.iter().flat_map(|seeds| fs::read_dir(seeds).expect("a corpus"));
    let frames: Vec<_> =
        files.map(|file| fs::read(file.expect("a file").path()).expect("a file")).collect();

    let mut world = World::new();
    let (mut node, config) = start(&mut world, &Authority::new("ours"), 4000).await;
    let port = port_of(&node.url);
    futures::stream::iter(0..connections() as u64)
        .for_each_concurrent(AT_A_TIME, |seed| attack(seed, port, &config, &frames))
        .await;

    until_ready(&node, &config).await;
    assert!(node.is_up());
    let log = fs::read_to_string(node.launch.log()).expect("a log");
    assert!(!log.contains("panic"), "{log}");
    let memory = memory_kb(&node);
    assert!(memory < MEMORY_KB_MAX, "{memory} kB");
}

/// What a hostile Redis client sends: the beginning, and what follows it so many times.
fn hostile(seed: u64) -> (&'static str, Vec<u8>, usize) {
    let preamble = |name: &str| format!("*1000000\r\n${}\r\n{name}\r\n", name.len()).leak();
    match seed % 10 {
        // Nothing, or half a command.
        0 => ("*", Vec::new(), 0),
        // An endless line.
        1 => ("*", b"0".repeat(1024), 1024),
        // A million arguments.
        2 => (preamble("DEL"), b"$1\r\nk\r\n".repeat(1000), 1000),
        3 => (preamble("MGET"), b"$1\r\nk\r\n".repeat(1000), 1000),
        4 => (preamble("unknown"), b"$0\r\n\r\n".repeat(1000), 1000),
        // Lengths that are never reached.
        5 => ("*9223372036854775807\r\n", b"$9223372036854775807\r\n".to_vec(), 1000),
        6 => ("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$8388608\r\n", vec![b'x'; 1024], 8000),
        // Replies that the client never reads.
        7 => ("", b"*2\r\n$3\r\nGET\r\n$5\r\nlarge\r\n".repeat(1000), 1000),
        8 => ("", b"*1\r\n$7\r\nCOMMAND\r\n".repeat(1000), 1000),
        // A transaction without an end.
        _ => {
            let value = "x".repeat(1 << 20);
            let set = format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n${}\r\n{value}\r\n", value.len());
            ("*1\r\n$5\r\nMULTI\r\n", set.into_bytes(), 1000)
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: /proc"]
async fn nothing_that_a_redis_client_sends_takes_much_memory() {
    let mut world = World::new();
    let (_group, mut coordinator) = world.cluster([1]).await;
    let port = port_of(&coordinator.url);
    let large = "x".repeat(4 << 20);
    world.http.put(&coordinator.url, "large", &large).await.expect(200);
    let attacks = (0..connections() as u64 / 10).map(async |seed| {
        let mut socket = TcpStream::connect(("127.0.0.1", port)).await.expect("it accepts");
        let (begin, rest, times) = hostile(seed);
        let sending = async {
            socket.write_all(begin.as_bytes()).await?;
            for _ in 0..times {
                socket.write_all(&rest).await?;
            }
            std::future::pending::<std::io::Result<()>>().await
        };
        // It reads nothing, and leaves only then.
        timeout(TIMEOUT * 50, sending).await.ok();
    });
    let attacks = futures::stream::iter(attacks).buffer_unordered(3 * AT_A_TIME).count();
    let mut served = 0;
    let working = async {
        loop {
            until("another client is served", async || {
                world.http.put(&coordinator.url, "key", "value").await.check(200)
            })
            .await;
            served += 1;
            sleep(TIMEOUT).await;
        }
    };
    tokio::select! {
        _ = attacks => {}
        () = working => {}
    }
    assert!(coordinator.is_up() && served > 0);
    let memory = memory_kb(&coordinator);
    assert!(memory < 2 * MEMORY_KB_MAX, "{memory} kB");
}
