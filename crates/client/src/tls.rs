//! The TLS settings of clients. Servers share the provider and the readers of PEM files.

use std::fmt::Display;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::client::Resumption;
use rustls::crypto::CryptoProvider;
use rustls::crypto::ring::{self, kx_group};
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, RootCertStore};

/// The keys that the [`provider`] supports.
pub const KEY_TYPES: &str = "P-256, P-384, Ed25519, or RSA with at least 2,048 bits";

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
            pem::Error::NoItemsFound => Self::new(path, "there is no private key in it"),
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
    } else if error.contains("UnsupportedSignatureAlgorithm") {
        format!("a certificate is signed with an unsupported curve or hash; use {KEY_TYPES}")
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
    let text = read_pem(path)?;
    let read = CertificateDer::pem_slice_iter(text.as_bytes()).collect::<Result<Vec<_>, _>>();
    let certificates = read.map_err(|error| TlsError::in_pem(path, &error))?;
    if certificates.is_empty() {
        return Err(TlsError::new(path, "there is no certificate in it"));
    }
    Ok(certificates)
}

/// Reads the first private key of a PEM file.
pub fn private_key(path: &Path) -> Result<PrivateKeyDer<'static>, TlsError> {
    let text = read_pem(path)?;
    PrivateKeyDer::from_pem_slice(text.as_bytes()).map_err(|error| {
        if text.contains("ENCRYPTED") {
            TlsError::new(path, "the private key is encrypted; decrypt it with `openssl pkey`")
        } else {
            TlsError::in_pem(path, &error)
        }
    })
}

/// Reads the ASCII of a file, which is all that PEM has outside of comments. Decoding would not do:
/// files that were joined with `cat` can have a byte order mark and an encoding each.
fn read_pem(path: &Path) -> Result<String, TlsError> {
    let bytes = fs::read(path).map_err(|error| TlsError::new(path, error))?;
    Ok(bytes.into_iter().filter(|byte| *byte != 0 && byte.is_ascii()).map(char::from).collect())
}

/// Reads the certificate authorities of a PEM file.
pub fn authorities(path: &Path) -> Result<Arc<RootCertStore>, TlsError> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates(path)? {
        roots.add(certificate).map_err(|error| TlsError::new(path, error))?;
    }
    Ok(Arc::new(roots))
}
