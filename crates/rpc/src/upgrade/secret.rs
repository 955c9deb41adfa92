//! Peers prove a shared secret to each other by challenge and response, without sending it.
//!
//! ```text
//! GET /rpc                                                    403  X-Sage-Challenge: CHALLENGE
//! GET /rpc  X-Sage-Proof: CLAIM HMAC(secret, "dialer" CLAIM)  101  X-Sage-Proof: HMAC(secret,
//!                                                                             "server" CLAIM)
//! CLAIM = CHALLENGE NONCE NAME ADDRESS
//! ```
//!
//! - **Replay.** A server accepts only its own recent challenges, and each claim once. The dialer's
//!   nonce makes the server's proof useless for another connection.
//! - **Reflection.** Each proof includes the role of its sender.
//! - **Relay.** An impostor at the address of a dead node can pass a live server's challenge to a
//!   dialer. So the claim has the name and the address that were dialed, and one of them must be
//!   the server's own.
//! - **Guessing.** A server sends nothing that depends on the secret before it has a valid proof.
//! - **Exhaustion.** A challenge takes no memory, and only a valid proof takes a peer's slot.
//!
//! The two requests need not share a connection, which an HTTP proxy would not guarantee. The
//! traffic after the upgrade is not protected: that needs TLS.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use hyper::Uri;
use hyper::header::{HeaderMap, HeaderName, HeaderValue};
use hyper::http::uri::Authority;
use parking_lot::Mutex;
use ring::hmac::{self, HMAC_SHA256};
use ring::rand::{SystemRandom, generate};
use sagedb_types::host;

/// Part of the reason whenever two processes disagree about their secret.
pub const SECRET_MISMATCH: &str = "all servers need the same --peer-secret-file";

const HEADER_CHALLENGE: HeaderName = HeaderName::from_static("x-sage-challenge");
pub(super) const HEADER_PROOF: HeaderName = HeaderName::from_static("x-sage-proof");

/// How long a challenge is valid. No dialer waits for that long.
const CHALLENGE_LIFETIME: Duration = Duration::from_secs(30);
/// The longest challenge or proof, in bytes.
const HEADER_BYTES_MAX: usize = 1024;

/// The secret of the processes of one cluster. Its `Debug` output hides it.
#[derive(Clone, Debug)]
pub struct PeerSecret {
    key: hmac::Key,
    /// Whether a dialer refuses a server that doesn't ask for the secret.
    pub(super) is_required: bool,
}

impl PeerSecret {
    /// The secret that consists of these bytes.
    pub fn new(secret: &[u8]) -> Self {
        Self { key: hmac::Key::new(HMAC_SHA256, secret), is_required: true }
    }

    /// A secret that no other process has.
    pub fn random() -> Self {
        Self::new(&random_bytes())
    }

    /// This secret for a dialer that also accepts servers without one.
    #[must_use]
    pub fn optional(self) -> Self {
        Self { is_required: false, ..self }
    }

    fn sign(&self, role: &str, text: &str) -> String {
        BASE64_URL_SAFE_NO_PAD.encode(hmac::sign(&self.key, format!("{role} {text}").as_bytes()))
    }

    /// Compares in constant time.
    fn has_signed(&self, role: &str, text: &str, signature: &str) -> bool {
        let Ok(signature) = BASE64_URL_SAFE_NO_PAD.decode(signature) else { return false };
        hmac::verify(&self.key, format!("{role} {text}").as_bytes(), &signature).is_ok()
    }
}

/// The dialer's side: its response to one challenge.
pub(super) struct PeerClaim<'a> {
    secret: &'a PeerSecret,
    text: String,
}

impl<'a> PeerClaim<'a> {
    /// `address` is where `uri` has led; `None` through a proxy.
    pub(super) fn new(
        secret: &'a PeerSecret,
        challenge: &str,
        uri: &Uri,
        address: Option<SocketAddr>,
    ) -> Self {
        let nonce = BASE64_URL_SAFE_NO_PAD.encode(random_bytes());
        let address = address.map_or_else(|| "-".to_owned(), |address| address.to_string());
        Self { secret, text: format!("{challenge} {nonce} {} {address}", name_in(uri)) }
    }

    pub(super) fn proof(&self) -> String {
        format!("{} {}", self.text, self.secret.sign("dialer", &self.text))
    }

    /// Whether a response with these headers comes from a server that has the secret.
    pub(super) fn is_confirmed_by(&self, response: &HeaderMap) -> bool {
        let proof = text_of(response, &HEADER_PROOF);
        proof.is_some_and(|proof| self.secret.has_signed("server", &self.text, proof))
    }
}

/// The challenge in a response. With a space, a server could choose other fields of the claim.
pub(super) fn challenge_in(response: &HeaderMap) -> Option<&str> {
    text_of(response, &HEADER_CHALLENGE).filter(|challenge| !challenge.contains(' '))
}

/// The server's side: issues challenges, and checks proofs.
#[derive(Debug)]
pub struct PeerGate {
    secret: PeerSecret,
    /// The advertised `host:port` of this server.
    name: Option<String>,
    /// Signs challenges, so that they are valid neither at another server nor after a restart.
    issuer: PeerSecret,
    started: Instant,
    /// The accepted claims whose challenges are still valid: the time of issue, and the nonce.
    used: Mutex<BTreeSet<(Duration, String)>>,
}

impl PeerGate {
    /// The gate of the server that advertises `url`.
    pub fn new(secret: PeerSecret, url: Option<&str>) -> Self {
        let uri = url.and_then(|url| url.parse::<Uri>().ok());
        Self {
            secret,
            name: uri.map(|uri| name_in(&uri).to_owned()),
            issuer: PeerSecret::random(),
            started: host::now(),
            used: Mutex::default(),
        }
    }

    /// The headers of a refusal, with a new challenge.
    pub fn challenge(&self) -> HeaderMap {
        let issued_ms = (host::now() - self.started).as_millis().to_string();
        let signature = self.issuer.sign("challenge", &issued_ms);
        header(HEADER_CHALLENGE, format!("{issued_ms}.{signature}"))
    }

    /// Checks the proof of a request that has arrived at the address `local`. Returns the headers
    /// with this server's own proof, or the reason for a refusal.
    pub fn admit(&self, request: &HeaderMap, local: SocketAddr) -> Result<HeaderMap, String> {
        let unproved = || format!("the peers' secret is missing or wrong; {SECRET_MISMATCH}");
        let proof = text_of(request, &HEADER_PROOF).and_then(|proof| proof.rsplit_once(' '));
        let (claim, signature) = proof.ok_or_else(unproved)?;
        if !self.secret.has_signed("dialer", claim, signature) {
            return Err(unproved());
        }

        let [challenge, nonce, name, address] = claim.split(' ').collect::<Vec<_>>()[..] else {
            return Err(unproved());
        };
        if self.name.as_deref() != Some(name) && address.parse() != Ok(local) {
            return Err(format!(
                "the proof of the peers' secret is for {name}; connect to this server directly, or \
                 at the address of its --advertise"
            ));
        }

        if !self.consume(challenge, nonce) {
            return Err("the proof of the peers' secret is stale, or was used before".into());
        }
        Ok(header(HEADER_PROOF, self.secret.sign("server", claim)))
    }

    /// Whether the challenge is valid, and is used with this nonce for the first time.
    fn consume(&self, challenge: &str, nonce: &str) -> bool {
        let Some((issued_ms, signature)) = challenge.split_once('.') else { return false };
        if !self.issuer.has_signed("challenge", issued_ms, signature) {
            return false;
        }
        let Ok(issued) = issued_ms.parse().map(Duration::from_millis) else { return false };

        // Read the time under the lock, so that a claim is forgotten only once it is too old.
        let mut used = self.used.lock();
        let oldest = (host::now() - self.started).saturating_sub(CHALLENGE_LIFETIME);
        *used = used.split_off(&(oldest, String::new()));
        issued >= oldest && used.insert((issued, nonce.to_owned()))
    }
}

fn name_in(uri: &Uri) -> &str {
    uri.authority().map_or("", Authority::as_str)
}

fn text_of<'a>(headers: &'a HeaderMap, name: &HeaderName) -> Option<&'a str> {
    headers.get(name)?.to_str().ok().filter(|text| text.len() <= HEADER_BYTES_MAX)
}

fn header(name: HeaderName, text: String) -> HeaderMap {
    HeaderMap::from_iter([(name, HeaderValue::try_from(text).expect("digits and base64"))])
}

fn random_bytes() -> [u8; 32] {
    generate(&SystemRandom::new()).expect("the system has random numbers").expose()
}
