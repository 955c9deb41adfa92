//! TLS: the certificate of a process, and the authority that it trusts.
//!
//! One certificate authority signs the certificates of all processes of a cluster. A process
//! presents its certificate to clients, and to the processes that it connects to (mutual TLS).
//! Clients need none, but without one they can't use the protocol between processes.
//!
//! A process may have a *public* certificate of another authority, which only clients get. Peers
//! identify themselves in the handshake by ALPN (RFC 7301). That authority is never trusted.
//!
//! A process reloads its certificates, keys and authorities when their files change, without
//! closing connections. It uses new files only if all of them fit together. It warns before any
//! certificate of its chain expires.

pub mod foreign;

use std::fmt;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{
    ResolvesClientCert, WebPkiServerVerifier, verify_server_cert_signed_by_trust_anchor,
    verify_server_name,
};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{
    ClientHello, NoServerSessionStorage, ParsedCertificate, ResolvesServerCert,
    WebPkiClientVerifier,
};
use rustls::sign::CertifiedKey;
use rustls::{
    CertificateError, DigitallySignedStruct, RootCertStore, ServerConfig, SignatureScheme,
};
use sagedb_client::tls::{KEY_TYPES, private_key, provider, without_resumption};
use sagedb_types::http::{CertificateKind, CertificateStatus};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::sleep;
use tokio_rustls::{Accept, TlsAcceptor, TlsConnector};
use x509_cert::certificate::{CertificateInner, Raw};
use x509_cert::der::Decode;

pub use rustls::ClientConfig;
pub use sagedb_client::tls::{TlsError, certificates, explain, trusting};
pub use tokio_rustls::client::TlsStream;

/// Makes our cryptography the default, for libraries that build their own clients.
pub fn install_provider() {
    // It fails only if a provider is installed already.
    drop(Arc::unwrap_or_clone(provider()).install_default());
}

/// The protocol that peers offer. No server selects it, so it changes nothing else.
const PEER_ALPN: &[u8] = b"sagedb-peer";
const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// Whether a client that connects to `host` accepts the names in this certificate.
pub fn is_valid_for(certificate: &CertificateDer<'_>, host: &str) -> bool {
    let Ok(certificate) = ParsedCertificate::try_from(certificate) else { return false };
    let Ok(host) = ServerName::try_from(host) else { return false };
    verify_server_name(&certificate, &host).is_ok()
}

/// The files of a process, in PEM.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TlsFiles {
    /// The certificate, and its intermediate certificates.
    pub cert: PathBuf,
    /// The private key of the certificate, as PEM.
    pub key: PathBuf,
    /// The certificates of the authorities to trust.
    pub authority: PathBuf,
    /// The certificate for clients and its key, if they get another one than peers.
    pub public: Option<(PathBuf, PathBuf)>,
}

impl TlsFiles {
    /// The files with private keys.
    pub fn keys(&self) -> impl Iterator<Item = &PathBuf> {
        [&self.key].into_iter().chain(self.public.as_ref().map(|(_, key)| key))
    }
}

/// The TLS of one process.
#[derive(Clone, Debug)]
pub struct Tls {
    client: ClientConfig,
    files: Arc<WatchedFiles>,
}

impl Tls {
    /// Reads the files. Fails if the key does not belong to the certificate, or if the certificate
    /// has expired or is of another authority. Peers reach this process at `hosts`.
    pub fn load(files: &TlsFiles, hosts: Vec<String>) -> Result<Self, TlsError> {
        let watched = Arc::new(WatchedFiles::load(files.clone(), hosts)?);
        let mut client = ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .map_err(|error| TlsError::new(&files.cert, error))?
            // The verifier is the standard one, with the current authorities.
            .dangerous()
            .with_custom_certificate_verifier(Arc::clone(&watched) as _)
            .with_client_cert_resolver(Arc::clone(&watched) as _);
        client.alpn_protocols = vec![b"http/1.1".into(), PEER_ALPN.into()];
        Ok(Self { client: without_resumption(client), files: watched })
    }

    /// The settings for connections to other processes. They follow changes of the files.
    pub fn client(&self) -> ClientConfig {
        self.client.clone()
    }

    /// The server's side of a handshake.
    pub fn accept<S: AsyncRead + AsyncWrite + Unpin>(&self, socket: S) -> Accept<S> {
        TlsAcceptor::from(Arc::clone(&self.files.current().server)).accept(socket)
    }

    /// The certificate of the chain that expires first.
    pub fn expiry(&self) -> Option<CertificateStatus> {
        self.files.current().expiry()
    }

    /// Warns now, and then once a day, while a certificate expires soon or has expired.
    pub async fn watch_expiry(self) {
        loop {
            self.files.warn_of_expiry(&self.files.current());
            sleep(DAY).await;
        }
    }
}

/// Opens TLS on a connection to `host`.
///
/// # Errors
/// The server's certificate is not valid for `host`, or the connection broke.
pub async fn connect<S: AsyncRead + AsyncWrite + Unpin>(
    config: &ClientConfig,
    host: &str,
    socket: S,
) -> std::io::Result<TlsStream<S>> {
    let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned());
    let name = name.map_err(std::io::Error::other)?;
    TlsConnector::from(Arc::new(config.clone())).connect(name, socket).await
}

/// The files of a process, and their last valid content.
struct WatchedFiles {
    files: TlsFiles,
    /// The names that a renewed certificate must keep.
    hosts: Vec<String>,
    current: Mutex<Current>,
}

struct Current {
    credentials: Arc<Credentials>,
    /// The state of the files when `credentials` were read from them.
    read: Changed,
    /// The state of the last files that could not be used.
    refused: Changed,
}

/// The modification time and the length of each file.
type Changed = [Option<(SystemTime, u64)>; 5];

impl WatchedFiles {
    fn load(files: TlsFiles, hosts: Vec<String>) -> Result<Self, TlsError> {
        let changed = changed(&files);
        let credentials = Arc::new(Credentials::read(&files)?);
        let current = Mutex::new(Current { credentials, read: changed, refused: changed });
        Ok(Self { files, hosts, current })
    }

    /// Reads the files, unless peers that accept the `old` certificate would refuse the new one.
    fn read_renewed(&self, old: &Credentials) -> Result<Credentials, TlsError> {
        let new = Credentials::read(&self.files)?;
        let Some(host) = self.hosts.iter().find(|host| old.names(host) && !new.names(host)) else {
            return Ok(new);
        };
        let reason = format!("it is not valid for {host}, at which peers reach this server");
        Err(TlsError::new(&self.files.cert, reason))
    }

    /// Reads the files again if they have changed.
    fn current(&self) -> Arc<Credentials> {
        let mut current = self.current.lock();
        let changed = changed(&self.files);
        if changed != current.read {
            match self.read_renewed(&current.credentials) {
                Ok(credentials) => {
                    let cert = self.files.cert.display();
                    let ca = self.files.authority.display();
                    tracing::info!(%cert, %ca, "the certificates were reloaded");
                    self.warn_of_expiry(&credentials);

                    current.credentials = Arc::new(credentials);
                    current.read = changed;
                }
                // Perhaps only some of the files are new, or one is not complete. The next
                // connection reads them again.
                Err(error) if changed != current.refused => {
                    tracing::warn!(%error, "keeping the previous certificates");
                    current.refused = changed;
                }
                Err(_) => {}
            }
        }
        Arc::clone(&current.credentials)
    }

    /// The verifier of servers, without a look at the files.
    fn verifier(&self) -> Arc<WebPkiServerVerifier> {
        Arc::clone(&self.current.lock().credentials.server_verifier)
    }

    fn warn_of_expiry(&self, credentials: &Credentials) {
        let Some(expiry) = credentials.expiry().filter(CertificateStatus::needs_renewal) else {
            return;
        };

        let file = match (expiry.kind, &self.files.public) {
            (CertificateKind::Public, Some((cert, _))) => cert,
            (CertificateKind::Authority, _) => &self.files.authority,
            _ => &self.files.cert,
        };
        let state = if expiry.days_left < 0 { "has expired" } else { "expires soon" };
        tracing::warn!(
            file = %file.display(),
            days_left = expiry.days_left,
            "the {} certificate {state}; replace it without a restart, see \"Encryption\" in \
             docs/secure.md",
            expiry.kind.as_str()
        );
    }
}

fn changed(files: &TlsFiles) -> Changed {
    let (public_cert, public_key) = files.public.as_ref().map(|(cert, key)| (cert, key)).unzip();
    let all =
        [Some(&files.cert), Some(&files.key), Some(&files.authority), public_cert, public_key];
    all.map(|path| {
        let file = fs::metadata(path?).ok()?;
        Some((file.modified().ok()?, file.len()))
    })
}

impl fmt::Debug for WatchedFiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WatchedFiles").field("files", &self.files).finish_non_exhaustive()
    }
}

impl ResolvesClientCert for WatchedFiles {
    fn resolve(
        &self,
        _root_hint_subjects: &[&[u8]],
        _sigschemes: &[SignatureScheme],
    ) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(&self.current().key))
    }

    fn has_certs(&self) -> bool {
        true
    }
}

impl ServerCertVerifier for WatchedFiles {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let verifier = &self.current().server_verifier;
        verifier.verify_server_cert(end_entity, intermediates, name, ocsp_response, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.verifier().verify_tls12_signature(message, cert, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.verifier().verify_tls13_signature(message, cert, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.verifier().supported_verify_schemes()
    }
}

/// The content of the files at one time.
struct Credentials {
    key: Arc<CertifiedKey>,
    server: Arc<ServerConfig>,
    server_verifier: Arc<WebPkiServerVerifier>,
    /// See [`first_to_expire`].
    first_to_expire: Option<(CertificateKind, UnixTime)>,
}

impl Credentials {
    fn read(files: &TlsFiles) -> Result<Self, TlsError> {
        let failed = |error: rustls::Error| TlsError::new(&files.cert, error);
        let trusted = certificates(&files.authority)?;
        let mut roots = RootCertStore::empty();
        let added = trusted.iter().try_for_each(|authority| roots.add(authority.clone()));
        added.map_err(|error| TlsError::new(&files.authority, error))?;
        let roots = Arc::new(roots);
        let unusable = |error| TlsError::new(&files.authority, error);
        let client_verifier = client_verifier(Arc::clone(&roots)).map_err(unusable)?;
        let server_verifier = WebPkiServerVerifier::builder_with_provider(roots, provider());
        let server_verifier = server_verifier.build().map_err(unusable)?;

        let key = Arc::new(certified_key(&files.cert, &files.key)?);
        let chain = &key.cert;
        // Other processes check the certificate in the same way.
        let now = UnixTime::now();
        client_verifier.verify_client_cert(&chain[0], &chain[1..], now).map_err(failed)?;
        let own_expiry = first_to_expire(chain, &trusted, now);

        let read = |(cert, key): &(PathBuf, PathBuf)| read_public(cert, key);
        let (public, public_expiry) = files.public.as_ref().map(read).transpose()?.unzip();
        let public_expiry = public_expiry.flatten().map(|time| (CertificateKind::Public, time));
        let expiries = own_expiry.into_iter().chain(public_expiry);
        let first_to_expire = expiries.min_by_key(|(_, expires)| *expires);

        let mut server = ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .map_err(failed)?
            .with_client_cert_verifier(client_verifier)
            .with_cert_resolver(Arc::new(ServerCertificates { own: Arc::clone(&key), public }));
        // A resumed session would outlive its certificate. Clients keep their connections, so
        // handshakes are rare anyway.
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 0;
        Ok(Self { key, server: Arc::new(server), server_verifier, first_to_expire })
    }

    /// Whether the certificate for peers is valid for `host`.
    fn names(&self, host: &str) -> bool {
        is_valid_for(&self.key.cert[0], host)
    }

    fn expiry(&self) -> Option<CertificateStatus> {
        let (kind, expires) = self.first_to_expire?;
        let expires = expires.as_secs();
        let seconds_left = expires.cast_signed() - UnixTime::now().as_secs().cast_signed();
        let days_left = seconds_left.div_euclid(DAY.as_secs().cast_signed());
        Some(CertificateStatus { kind, expires, days_left })
    }
}

/// Reads a chain of certificates, and the private key of the first one.
fn certified_key(cert: &Path, key: &Path) -> Result<CertifiedKey, TlsError> {
    let signer = provider().key_provider.load_private_key(private_key(key)?).map_err(|_| {
        TlsError::new(key, format!("the key's type or curve is not supported; use {KEY_TYPES}"))
    })?;
    let chain = certificates(cert)?;

    let starting_at = |at: usize| CertifiedKey::new(chain[at..].to_vec(), Arc::clone(&signer));
    let Err(error) = starting_at(0).keys_match() else { return Ok(starting_at(0)) };
    if (1..chain.len()).any(|at| starting_at(at).keys_match().is_ok()) {
        let reason = "the certificates are in the wrong order; put the server's own one first";
        return Err(TlsError::new(cert, reason));
    }
    Err(TlsError::new(cert, error))
}

/// Reads and checks the public certificate. Also returns when the first one of its chain expires.
fn read_public(cert: &Path, key: &Path) -> Result<(Arc<CertifiedKey>, Option<UnixTime>), TlsError> {
    let public = certified_key(cert, key)?;
    let chain = public_chain(&public.cert).map_err(|reason| TlsError::new(cert, reason))?;
    let expires = chain.into_iter().filter_map(not_after).min();
    Ok((Arc::new(public), expires))
}

/// Checks a file of certificates as a client would, except for the authority, which only clients
/// know. Returns the first certificate and its issuers.
fn public_chain<'a>(
    file: &'a [CertificateDer<'static>],
) -> Result<Vec<&'a CertificateDer<'static>>, String> {
    use CertificateError::{BadSignature, ExpiredContext, NotValidYetContext, UnknownIssuer};

    let (own, others) = file.split_first().ok_or("the file has no certificate")?;
    // rustls checks a certificate's dates, then its purpose, and only then looks for its issuer.
    let fault = |cert: &CertificateDer<'_>, authority: Option<&CertificateDer<'static>>| {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(authority.cloned());
        let between = if authority.is_some() { others } else { &[] };
        let algorithms = provider().signature_verification_algorithms.all;
        let now = UnixTime::now();
        let verified = ParsedCertificate::try_from(cert).and_then(|cert| {
            verify_server_cert_signed_by_trust_anchor(&cert, &roots, between, now, algorithms)
        });
        if let Err(rustls::Error::InvalidCertificate(fault)) = verified {
            Some(fault)
        } else {
            None
        }
    };

    if let Some(fault) = fault(own, None).filter(|fault| *fault != UnknownIssuer) {
        return Err(fault.to_string());
    }

    let mut chain = vec![own];
    for (number, other) in (2..).zip(others) {
        if matches!(fault(own, Some(other)), Some(UnknownIssuer | BadSignature)) {
            continue;
        }
        if let Some(fault @ (ExpiredContext { .. } | NotValidYetContext { .. })) =
            fault(other, None)
        {
            return Err(format!("replace or remove certificate {number} of this file: {fault}"));
        }
        chain.push(other);
    }

    if chain.len() == 1 && !others.is_empty() {
        return Err("none of the other certificates has signed the first one".into());
    }
    Ok(chain)
}

/// Chooses the certificate for a connection.
#[derive(Debug)]
struct ServerCertificates {
    own: Arc<CertifiedKey>,
    public: Option<Arc<CertifiedKey>>,
}

impl ResolvesServerCert for ServerCertificates {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let Some(public) = &self.public else { return Some(Arc::clone(&self.own)) };
        let is_peer = hello.alpn().into_iter().flatten().any(|protocol| protocol == PEER_ALPN);
        let has_name = |key: &CertifiedKey| {
            let named = key.cert.first().zip(hello.server_name());
            named.is_some_and(|(certificate, name)| is_valid_for(certificate, name))
        };
        // Tools inside the cluster use its internal names, and trust its authority.
        let is_internal = has_name(&self.own) && !has_name(public);
        Some(Arc::clone(if is_peer || is_internal { &self.own } else { public }))
    }
}

fn client_verifier(
    roots: Arc<RootCertStore>,
) -> Result<Arc<dyn ClientCertVerifier>, rustls::server::VerifierBuilderError> {
    WebPkiClientVerifier::builder_with_provider(roots, provider()).allow_unauthenticated().build()
}

/// The first certificate to expire that a valid chain can't do without. The files may have others,
/// such as the previous authority, or the intermediate certificates of another path.
///
/// rustls ignores the expiry of an authority, but OpenSSL, and so most clients, don't.
fn first_to_expire(
    chain: &[CertificateDer<'static>],
    trusted: &[CertificateDer<'static>],
    now: UnixTime,
) -> Option<(CertificateKind, UnixTime)> {
    let (own, intermediates) = chain.split_first()?;
    let intermediates = intermediates.iter().map(|cert| (CertificateKind::Intermediate, cert));
    let authorities = trusted.iter().map(|cert| (CertificateKind::Authority, cert));
    let all = [(CertificateKind::Server, own)].into_iter().chain(intermediates).chain(authorities);
    let mut all: Vec<_> = all.map(|(kind, cert)| (not_after(cert), kind, cert)).collect();
    all.sort_by_key(|(expires, ..)| expires.map_or(u64::MAX, |time| time.as_secs()));

    let is_needed = |expired: usize| {
        let left = |wanted| {
            let left = all[expired + 1..].iter().filter(move |(_, kind, _)| *kind == wanted);
            left.map(|(.., cert)| CertificateDer::clone(cert))
        };
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(left(CertificateKind::Authority));
        let intermediates: Vec<_> = left(CertificateKind::Intermediate).collect();
        let is_valid = client_verifier(Arc::new(roots))
            .is_ok_and(|verifier| verifier.verify_client_cert(own, &intermediates, now).is_ok());
        all[expired].1 == CertificateKind::Server || !is_valid
    };
    let (expires, kind, _) = all[(0..all.len()).find(|expired| is_needed(*expired))?];
    Some((kind, expires?))
}

/// When a certificate expires.
fn not_after(cert: &CertificateDer<'_>) -> Option<UnixTime> {
    let cert = CertificateInner::<Raw>::from_der(cert).ok()?;
    let expires = cert.tbs_certificate().validity().not_after;
    Some(UnixTime::since_unix_epoch(expires.to_unix_duration()))
}
