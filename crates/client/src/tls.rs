//! The TLS settings of clients. Servers share the provider and the readers of PEM files.

use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::client::Resumption;
use rustls::crypto::CryptoProvider;
use rustls::crypto::ring::{self, kx_group};
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, RootCertStore};

/// A file can't be used.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{}: {reason}", path.display())]
pub struct TlsError {
    path: PathBuf,
    reason: String,
}

impl TlsError {
    /// An error in the file at `path`.
    pub fn new(path: &Path, reason: impl Display) -> Self {
        Self { path: path.to_owned(), reason: explain(reason.to_string()) }
    }

    /// The library's own message would quote the file, which may have a private key.
    fn in_pem(path: &Path, error: &pem::Error) -> Self {
        match error {
            pem::Error::Io(error) => Self::new(path, error),
            pem::Error::NoItemsFound => {
                Self::new(path, "there is no unencrypted private key in it")
            }
            _ => Self::new(path, "this is not valid PEM; has the file lost its line breaks?"),
        }
    }
}

/// The text of an error, with a readable message where rustls has none.
pub fn explain(error: String) -> String {
    if error.contains("CaUsedAsEndEntity") {
        "the server's certificate is that of an authority, such as a self-signed one from \
         `openssl req -x509`; make one for the server with `sage cert new`"
            .into()
    } else {
        error
    }
}

/// The settings of a client without a certificate. It trusts the authorities in a file, or no
/// server at all.
///
/// # Errors
/// The file is missing or invalid.
///
/// # Panics
/// Never: the provider supports the default versions of TLS.
pub fn trusting(authority: Option<&Path>) -> Result<ClientConfig, TlsError> {
    let roots = authority.map_or_else(|| Ok(Arc::new(RootCertStore::empty())), authorities)?;
    let client = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .expect("the provider supports the default versions")
        .with_root_certificates(roots)
        .with_no_client_auth();
    Ok(without_resumption(client))
}

/// The cryptography provider of all connections: ring.
///
/// The other provider, aws-lc-rs, has post-quantum key exchange, but takes minutes to build.
#[expect(deprecated, reason = "see above")]
pub fn provider() -> Arc<CryptoProvider> {
    // P-384 is left out, because its handshakes take ten times as long: many clients that connect
    // together would delay an election.
    let kx_groups = vec![kx_group::X25519, kx_group::SECP256R1];
    Arc::new(CryptoProvider { kx_groups, ..ring::default_provider() })
}

/// Disables session resumption, because a resumed session would outlive its certificate.
pub fn without_resumption(mut client: ClientConfig) -> ClientConfig {
    client.resumption = Resumption::disabled();
    client
}

/// Reads the certificates of a PEM file. Fails if it has none.
pub fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let read = CertificateDer::pem_file_iter(path).and_then(Iterator::collect);
    let certificates: Vec<_> = read.map_err(|error| TlsError::in_pem(path, &error))?;
    if certificates.is_empty() {
        return Err(TlsError::new(path, "there is no certificate in it"));
    }
    Ok(certificates)
}

/// Reads the first private key of a PEM file.
pub fn private_key(path: &Path) -> Result<PrivateKeyDer<'static>, TlsError> {
    PrivateKeyDer::from_pem_file(path).map_err(|error| TlsError::in_pem(path, &error))
}

/// Reads the certificate authorities of a PEM file.
pub fn authorities(path: &Path) -> Result<Arc<RootCertStore>, TlsError> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates(path)? {
        roots.add(certificate).map_err(|error| TlsError::new(path, error))?;
    }
    Ok(Arc::new(roots))
}
