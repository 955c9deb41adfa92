//! Attacks on the challenge and response by which peers prove their secret.

use std::fs;

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use reqwest::Response;
use ring::hmac;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};

use crate::common::node::url_of;
use crate::common::until::in_time;
use crate::common::world::World;

/// The flag for the file of [`write_secret`].
pub(super) const SECRET: [&str; 2] = ["--peer-secret-file", "peers.secret"];
const SECRET_TEXT: &str = "the secret of this cluster";

pub(super) fn write_secret(world: &World) {
    fs::write(world.directory().join(SECRET[1]), format!("{SECRET_TEXT}\n")).expect("a file");
}

/// Asks for the protocol between processes.
pub(super) async fn upgrade(world: &World, url: &str, proof: &str) -> Response {
    let request = world.http.client.get(format!("{url}/rpc")).header("x-sage-proof", proof);
    let request = request.header("connection", "upgrade").header("upgrade", "sage-rpc/1");
    request.send().await.expect("a response")
}

async fn challenge(world: &World, url: &str) -> String {
    let response = upgrade(world, url, "").await;
    response.headers()["x-sage-challenge"].to_str().expect("text").to_owned()
}

/// A signature as in docs/formats.md.
fn sign(secret: &str, role: &str, claim: &str) -> String {
    let key = hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes());
    BASE64_URL_SAFE_NO_PAD.encode(hmac::sign(&key, format!("{role} {claim}").as_bytes()))
}

#[tokio::test]
async fn only_a_fresh_proof_of_the_secret_opens_the_protocol_between_processes() {
    let mut world = World::new();
    write_secret(&world);
    let mut group = world.start_group("red", 1, &SECRET).await;
    let url = group.url(0).to_owned();
    let name = url.trim_start_matches("http://");
    let claim = format!("{} nonce {name} -", challenge(&world, &url).await);
    let prove = |secret, role| format!("{claim} {}", sign(secret, role, &claim));

    for wrong in [prove("a guess", "dialer"), prove(SECRET_TEXT, "server"), "x ".repeat(9000)] {
        let response = upgrade(&world, &url, &wrong).await;
        assert_eq!(response.status(), 403);
        assert!(!response.headers().contains_key("x-sage-proof"), "nothing to test guesses with");
    }

    let proof = prove(SECRET_TEXT, "dialer");
    let response = upgrade(&world, &url, &proof).await;
    assert_eq!(response.status(), 101);
    assert_eq!(response.headers()["x-sage-proof"], sign(SECRET_TEXT, "server", &claim));

    assert_eq!(upgrade(&world, &url, &proof).await.status(), 403, "a replay");
    group.nodes[0].kill();
    world.start(&mut group.nodes[0]).await;
    assert_eq!(upgrade(&world, &url, &proof).await.status(), 403, "a replay after a restart");
}

#[tokio::test]
async fn an_impostor_at_the_address_of_a_peer_gets_neither_calls_nor_a_usable_proof() {
    let mut world = World::new();
    write_secret(&world);
    let group = world.start_group("red", 1, &SECRET).await;
    let port = world.port();
    let impostor = TcpListener::bind(("127.0.0.1", port)).await.expect("a port");
    let mut victim = world.coordinator([url_of(port)]);
    victim.launch.args.extend(SECRET.map(String::from));
    victim.start().expect("the coordinator can be started");

    // The impostor pretends to need no secret.
    let (socket, _) = accept(&impostor).await;
    assert_eq!(bytes_after_upgrade(socket, "").await, 0);

    // It passes on the challenge of a real server, relays the proof, and reflects it.
    let (socket, proof) = loop {
        let (mut socket, proof) = accept(&impostor).await;
        if let Some(proof) = proof {
            break (socket, proof);
        }
        let challenge = challenge(&world, group.url(0)).await;
        let head = format!("HTTP/1.1 403 Forbidden\r\nx-sage-challenge: {challenge}\r\n\r\n");
        socket.write_all(head.as_bytes()).await.ok();
    };
    let relayed = upgrade(&world, group.url(0), &proof).await;
    assert_eq!(relayed.status(), 403);
    assert!(relayed.text().await.expect("a body").contains(&format!("is for 127.0.0.1:{port}")));

    let (_, signature) = proof.rsplit_once(' ').expect("a signature");
    assert_eq!(bytes_after_upgrade(socket, signature).await, 0);
}

/// Reads the request of the next connection, and returns its proof.
async fn accept(listener: &TcpListener) -> (TcpStream, Option<String>) {
    let (mut socket, _) = in_time(listener.accept()).await.expect("a connection");
    let mut lines = BufReader::new(&mut socket).lines();
    let mut proof = None;
    while let Ok(Some(line)) = lines.next_line().await
        && !line.is_empty()
    {
        proof = proof.or(line.strip_prefix("x-sage-proof: ").map(str::to_owned));
    }
    (socket, proof)
}

/// Grants the upgrade, and counts what the dialer sends next.
async fn bytes_after_upgrade(mut socket: TcpStream, proof: &str) -> usize {
    let head = format!(
        "HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: sage-rpc/1\r\n\
         x-sage-proof: {proof}\r\n\r\n"
    );
    socket.write_all(head.as_bytes()).await.ok();
    in_time(socket.read(&mut [0; 64])).await.unwrap_or(0)
}
