//! TLS: the certificate of a process, and the authority that it trusts.
//!
//! One certificate authority signs the certificates of all processes of a cluster. A process
//! presents its certificate to clients, and to the processes that it connects to (mutual TLS).
//! Clients need none, but without one they can't use the protocol between processes.
//!
//! A process reloads its certificate and key when their files change, without closing connections.
//! It warns before the certificate expires.

use std::fmt;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use rustls::client::{ResolvesClientCert, verify_server_name};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{
    ClientHello, NoServerSessionStorage, ParsedCertificate, ResolvesServerCert,
    WebPkiClientVerifier,
};
use rustls::sign::CertifiedKey;
use rustls::{CertificateError, RootCertStore, ServerConfig, SignatureScheme};
use sagedb_client::tls::{authorities, certificates, provider, without_resumption};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::sleep;
use tokio_rustls::{Accept, TlsAcceptor, TlsConnector};

pub use rustls::ClientConfig;
pub use sagedb_client::tls::{TlsError, explain, trusting};
pub use tokio_rustls::client::TlsStream;

/// Makes our cryptography the default, for libraries that build their own clients.
pub fn install_provider() {
    // It fails only if a provider is installed already.
    drop(Arc::unwrap_or_clone(provider()).install_default());
}

const DAY: Duration = Duration::from_secs(24 * 60 * 60);
/// A server warns about its certificate when fewer days are left.
const WARNING_DAYS: i64 = 30;

/// Whether a client that connects to `host` accepts the names in this certificate.
pub fn is_valid_for(certificate: &CertificateDer<'_>, host: &str) -> bool {
    let certificate = ParsedCertificate::try_from(certificate);
    let host = ServerName::try_from(host);
    certificate.is_ok_and(|it| host.is_ok_and(|host| verify_server_name(&it, &host).is_ok()))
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
}

/// The TLS of one process.
#[derive(Clone, Debug)]
pub struct Tls {
    server: Arc<ServerConfig>,
    client: ClientConfig,
    identity: Arc<TlsIdentity>,
}

impl Tls {
    /// Reads the files. Fails if the key does not belong to the certificate, or if the certificate
    /// has expired or is of another authority.
    pub fn load(files: &TlsFiles) -> Result<Self, TlsError> {
        let failed = |error: rustls::Error| TlsError::new(&files.cert, error);
        let provider = provider();
        let roots = authorities(&files.authority)?;
        let builder =
            WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&provider));
        let verifier = builder.allow_unauthenticated().build();
        let verifier = verifier.map_err(|error| TlsError::new(&files.authority, error))?;
        let identity = Arc::new(TlsIdentity::load(files.clone(), Arc::clone(&verifier))?);
        let mut server = ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_safe_default_protocol_versions()
            .map_err(failed)?
            .with_client_cert_verifier(verifier)
            .with_cert_resolver(Arc::clone(&identity) as _);
        // A resumed session would outlive its certificate. Clients keep their connections, so
        // handshakes are rare anyway.
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 0;
        let client = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(failed)?
            .with_root_certificates(roots)
            .with_client_cert_resolver(Arc::clone(&identity) as _);
        Ok(Self { server: Arc::new(server), client: without_resumption(client), identity })
    }

    /// The settings for connections to other processes.
    pub fn client(&self) -> ClientConfig {
        self.client.clone()
    }

    /// The server's side of a handshake.
    pub fn accept<S: AsyncRead + AsyncWrite + Unpin>(&self, socket: S) -> Accept<S> {
        TlsAcceptor::from(Arc::clone(&self.server)).accept(socket)
    }

    /// When the certificate expires, in seconds since the epoch.
    pub fn expires(&self) -> Option<u64> {
        self.identity.expires(&self.identity.current())
    }

    /// Warns now, and then once a day, while the certificate expires soon or has expired.
    pub async fn watch_expiry(self) {
        loop {
            self.identity.warn_of_expiry(&self.identity.current());
            sleep(DAY).await;
        }
    }
}

/// The settings of a client of another system. It trusts the authorities in a file, or those of the
/// operating system. `identity` is the certificate that it presents, and its key.
#[expect(clippy::missing_panics_doc, reason = "no argument can cause it")]
pub fn for_other_systems(
    authority: Option<&Path>,
    identity: Option<(&Path, &Path)>,
) -> Result<ClientConfig, TlsError> {
    let of_system = || {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        Ok(Arc::new(roots))
    };
    let builder = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .expect("the provider supports the default versions")
        .with_root_certificates(authority.map_or_else(of_system, authorities)?);
    let Some((cert, path)) = identity else { return Ok(builder.with_no_client_auth()) };
    let key = PrivateKeyDer::from_pem_file(path).map_err(|error| TlsError::new(path, error))?;
    builder
        .with_client_auth_cert(certificates(cert)?, key)
        .map_err(|error| TlsError::new(path, error))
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

/// The certificate and the key of a process, as they were when their files last changed.
struct TlsIdentity {
    files: TlsFiles,
    /// Checks the certificate as other processes do.
    verifier: Arc<dyn ClientCertVerifier>,
    current: Mutex<Current>,
}

struct Current {
    key: Arc<CertifiedKey>,
    /// The modification times of the files when `key` was read from them.
    read: Changed,
    /// The modification times of the last files that could not be used.
    refused: Changed,
}

/// The modification times of the certificate and of its key.
type Changed = [Option<SystemTime>; 2];

impl TlsIdentity {
    fn load(files: TlsFiles, verifier: Arc<dyn ClientCertVerifier>) -> Result<Self, TlsError> {
        let changed = changed(&files);
        let key = read(&files, &*verifier)?;
        let current = Mutex::new(Current { key, read: changed, refused: changed });
        Ok(Self { files, verifier, current })
    }

    fn current(&self) -> Arc<CertifiedKey> {
        let mut current = self.current.lock();
        let changed = changed(&self.files);
        if changed != current.read {
            match read(&self.files, &*self.verifier) {
                Ok(key) => {
                    tracing::info!(cert = %self.files.cert.display(), "the certificate was renewed");
                    self.warn_of_expiry(&key);
                    (current.key, current.read) = (key, changed);
                }
                // Perhaps only one of the two files is new, or not complete. The next connection
                // reads them again.
                Err(error) if changed != current.refused => {
                    tracing::warn!(%error, "keeping the previous certificate");
                    current.refused = changed;
                }
                Err(_) => {}
            }
        }
        Arc::clone(&current.key)
    }

    /// When a certificate expires. rustls reveals this only in the error of a check at a later
    /// time.
    fn expires(&self, key: &CertifiedKey) -> Option<u64> {
        let later = UnixTime::since_unix_epoch(Duration::MAX);
        match self.verifier.verify_client_cert(&key.cert[0], &[], later) {
            Err(rustls::Error::InvalidCertificate(CertificateError::ExpiredContext {
                not_after,
                ..
            })) => Some(not_after.as_secs()),
            _ => None,
        }
    }

    fn warn_of_expiry(&self, key: &CertifiedKey) {
        let Some(expires) = self.expires(key) else { return };
        let seconds_left = expires.cast_signed() - UnixTime::now().as_secs().cast_signed();
        let days_left = seconds_left.div_euclid(DAY.as_secs().cast_signed());
        if days_left < WARNING_DAYS {
            let state = if days_left < 0 { "has expired" } else { "expires soon" };
            tracing::warn!(
                cert = %self.files.cert.display(),
                days_left,
                "the certificate {state}; replace it and its key with new ones from \
                 `sage cert new`, without a restart"
            );
        }
    }
}

fn changed(files: &TlsFiles) -> Changed {
    [&files.cert, &files.key].map(|path| fs::metadata(path).and_then(|file| file.modified()).ok())
}

fn read(
    files: &TlsFiles,
    verifier: &dyn ClientCertVerifier,
) -> Result<Arc<CertifiedKey>, TlsError> {
    let failed = |error| TlsError::new(&files.cert, error);
    let key = PrivateKeyDer::from_pem_file(&files.key);
    let key = key.map_err(|error| TlsError::new(&files.key, error))?;
    let chain = certificates(&files.cert)?;
    verifier.verify_client_cert(&chain[0], &chain[1..], UnixTime::now()).map_err(failed)?;
    CertifiedKey::from_der(chain, key, &provider()).map(Arc::new).map_err(failed)
}

impl fmt::Debug for TlsIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TlsIdentity").field("files", &self.files).finish_non_exhaustive()
    }
}

impl ResolvesServerCert for TlsIdentity {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.current())
    }
}

impl ResolvesClientCert for TlsIdentity {
    fn resolve(
        &self,
        _root_hint_subjects: &[&[u8]],
        _sigschemes: &[SignatureScheme],
    ) -> Option<Arc<CertifiedKey>> {
        Some(self.current())
    }

    fn has_certs(&self) -> bool {
        true
    }
}
