//! TLS to the servers of another system, such as the source of a migration.
//!
//! `redis-cli` checks no name, so such servers often have certificates that a standard client
//! refuses. Two more kinds still prove that the server is the one that the operator means:
//!
//! - A certificate for the host in the operator's URL, at any node. A cluster names its nodes by
//!   their addresses.
//! - A *pinned* certificate: one that is itself in the operator's file, whatever its names, dates
//!   and issuer are.

use std::path::Path;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{self, WebPkiSupportedAlgorithms};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use sagedb_client::tls::{TlsError, authorities, certificates, private_key, provider};

/// The settings of a client of the servers behind `host`. It trusts the authorities and the
/// certificates in a file, or the authorities of the operating system. `identity` is the
/// certificate that it presents, and its key.
#[expect(clippy::missing_panics_doc, reason = "no argument can cause it")]
pub fn client(
    host: &str,
    trusted: Option<&Path>,
    identity: Option<(&Path, &Path)>,
) -> Result<ClientConfig, TlsError> {
    let of_system = || {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        Ok(Arc::new(roots))
    };
    let verifier = Verifier {
        host: ServerName::try_from(host.to_owned()).ok(),
        roots: trusted.map_or_else(of_system, authorities)?,
        pinned: trusted.map(certificates).transpose()?.unwrap_or_default(),
        algorithms: provider().signature_verification_algorithms,
    };
    let builder = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .expect("the provider supports the default versions")
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier));

    let Some((cert, path)) = identity else { return Ok(builder.with_no_client_auth()) };
    let key = private_key(path)?;
    builder
        .with_client_auth_cert(certificates(cert)?, key)
        .map_err(|error| TlsError::new(path, error))
}

#[derive(Debug)]
struct Verifier {
    host: Option<ServerName<'static>>,
    roots: Arc<RootCertStore>,
    pinned: Vec<CertificateDer<'static>>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        if self.pinned.iter().any(|pinned| pinned[..] == end_entity[..]) {
            return Ok(ServerCertVerified::assertion());
        }

        let cert = ParsedCertificate::try_from(end_entity)?;
        let algorithms = self.algorithms.all;
        verify_server_cert_signed_by_trust_anchor(
            &cert,
            &self.roots,
            intermediates,
            now,
            algorithms,
        )?;
        if self.host.as_ref().is_none_or(|host| verify_server_name(&cert, host).is_err()) {
            verify_server_name(&cert, name)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        crypto::verify_tls12_signature(message, cert, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        // Without extensions, OpenSSL before 3.2 makes certificates of X.509 version 1. rustls
        // parses those only as authorities.
        let mut parsed = RootCertStore::empty();
        parsed.add(cert.clone())?;
        let key = der_sequence(&parsed.roots[0].subject_public_key_info).into();
        crypto::verify_tls13_signature_with_raw_key(message, &key, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// Puts the tag and the length of a `SEQUENCE` before its content (X.690 §8.1.3).
fn der_sequence(content: &[u8]) -> Vec<u8> {
    let [.., high, low] = content.len().to_be_bytes();
    let header: &[u8] = match content.len() {
        ..0x80 => &[0x30, low],
        0x80..0x100 => &[0x30, 0x81, low],
        _ => &[0x30, 0x82, high, low],
    };
    [header, content].concat()
}
