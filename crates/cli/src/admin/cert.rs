//! `sage cert`: an authority of your own, and certificates for the servers of a cluster.

use std::collections::BTreeSet;
use std::fs::{self, OpenOptions};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, SystemTime};

use anyhow::{Context, ensure};
use clap::{Args, Subcommand};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256,
};
use sagedb_base::tls::{self, Tls, TlsFiles};
use sagedb_types::clock::{Clock, SystemClock};
use sagedb_types::ring::hash::sha256;

use crate::output::print_line;

const DAY: Duration = Duration::from_secs(24 * 60 * 60);
/// How long the authority is valid, in days.
const AUTHORITY_DAYS: u32 = 10 * 365;
/// How long the certificate of a server is valid, in days.
const SERVER_DAYS: u32 = 2 * 365;
/// The permissions of a key: only its owner can read it.
const OWNER: u32 = 0o600;
/// The permissions of a certificate, which is public, unless the umask takes some away.
const EVERYBODY: u32 = 0o644;

/// Make certificates for the servers of a cluster
#[derive(Args, Debug)]
#[command(after_help = "\
Example: certificates for three machines, and a replica that uses one
  sage cert new certs --hosts m1,m2,m3
  sage shard --tls-ca certs/ca.pem --tls-cert certs/m1.pem \\
    --tls-key certs/m1.key --advertise https://m1:4101 --listen ::")]
pub struct CertArgs {
    #[command(subcommand)]
    command: CertCommand,
}

#[derive(Subcommand, Debug)]
enum CertCommand {
    New(NewArgs),
}

/// Make an authority, and a certificate and a key for each host
///
/// If the directory has an authority, it signs the new certificates, too.
#[derive(Args, Debug)]
struct NewArgs {
    /// The directory for the files. It is created if it does not exist
    dir: PathBuf,
    /// The names or addresses at which the servers are reached
    #[arg(long, value_name = "HOST,HOST", value_delimiter = ',', value_parser = host, required = true)]
    hosts: Vec<String>,
    /// Further names for all of these servers, such as that of a load balancer
    #[arg(long, value_name = "HOST,HOST", value_delimiter = ',', value_parser = host)]
    also: Vec<String>,
}

impl CertArgs {
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        let CertCommand::New(NewArgs { dir, hosts, also }) = self.command;
        check_unused(&dir, &hosts)?;
        fs::create_dir_all(&dir).with_context(|| dir.display().to_string())?;

        // Reuse an existing authority, so that the running servers accept the new certificates.
        let cert = dir.join("ca.pem");
        let key = dir.join("ca.key");
        let authority = if key.exists() {
            let text = sagedb_base::text::read(&key).with_context(|| key.display().to_string())?;
            // The library's own message would quote the file.
            let pair = KeyPair::from_pem(&text).ok();
            pair.with_context(|| format!("{} is not a private key in PEM", key.display()))?
        } else {
            let pair = new_key()?;
            create(&key, &pair.serialize_pem(), OWNER)?;
            create(&cert, &authority_params(&pair).self_signed(&pair)?.pem(), EVERYBODY)?;
            pair
        };
        let issuer = Issuer::new(authority_params(&authority), authority);

        for host in &hosts {
            let pair = new_key()?;
            let signed = server_params(host, &also)?.signed_by(&pair, &issuer)?;
            let file = |kind| dir.join(format!("{host}.{kind}"));
            let files = TlsFiles {
                cert: file("pem"),
                key: file("key"),
                authority: cert.clone(),
                public: None,
            };

            create(&files.key, &pair.serialize_pem(), OWNER)?;
            create(&files.cert, &signed.pem(), EVERYBODY)?;
            Tls::load(&files, Vec::new()).context("the authority was not made by `sage cert`")?;
        }

        let made = hosts.iter().map(|host| format!("{host}.pem {host}.key")).collect::<Vec<_>>();
        print_line(&format!(
            "{}: {}\nGive each server its own two files and ca.pem. Keep ca.key in a safe place.",
            dir.display(),
            made.join(" ")
        ))?;
        Ok(ExitCode::SUCCESS)
    }
}

/// Fails if the command would stop halfway, because one of its files exists.
fn check_unused(dir: &Path, hosts: &[String]) -> anyhow::Result<()> {
    ensure!(
        dir.join("ca.key").exists() || !dir.join("ca.pem").exists(),
        "{} has ca.pem but no ca.key; put the key back, or use another directory",
        dir.display()
    );

    let mut names = BTreeSet::from(["ca"]);
    for host in hosts {
        ensure!(names.insert(host), "--hosts would write {host}.pem twice");
        for extension in ["key", "pem"] {
            let file = dir.join(format!("{host}.{extension}"));
            ensure!(!file.exists(), "{} exists; nothing was written", file.display());
        }
    }
    Ok(())
}

/// With rcgen's default, P-384, a handshake would take 0.6 ms more of the server's processor time.
fn new_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)
}

/// Checks a host as clients will when they find it in a certificate.
fn host(host: &str) -> anyhow::Result<String> {
    let check = || {
        let params = CertificateParams::new([host.to_owned()]).ok()?;
        let signed = params.self_signed(&new_key().ok()?).ok()?;
        tls::is_valid_for(signed.der(), &host.replace('*', "any")).then_some(())
    };
    check().context(
        "clients don't accept this in a certificate; use a name, an IP address, or a wildcard with \
         at least two labels after it, such as *.example.com",
    )?;
    Ok(host.to_owned())
}

fn valid_for(mut params: CertificateParams, days: u32) -> CertificateParams {
    let now = SystemTime::UNIX_EPOCH + Duration::from_millis(SystemClock.now_ms());
    // The clocks of other machines may be behind.
    params.not_before = (now - DAY).into();
    params.not_after = (now + DAY * days).into();
    params
}

fn authority_params(key: &KeyPair) -> CertificateParams {
    let mut params = valid_for(CertificateParams::default(), AUTHORITY_DAYS);
    // Each authority has a name of its own, so that errors tell an unknown one from a forgery.
    let digest = sha256(key.public_key_raw());
    let digest = digest.as_ref();
    let name = format!("SageDB authority {:02x}{:02x}{:02x}", digest[0], digest[1], digest[2]);
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

/// A certificate for both sides of a connection, also from the same machine.
fn server_params(host: &str, also: &[String]) -> anyhow::Result<CertificateParams> {
    let names = ["localhost", "127.0.0.1", "::1", host].map(str::to_owned);
    let names: BTreeSet<_> = names.iter().chain(also).cloned().collect();
    let params = CertificateParams::new(Vec::from_iter(names))?;

    let mut params = valid_for(params, SERVER_DAYS);
    params.distinguished_name.push(DnType::CommonName, host);
    params.use_authority_key_identifier_extension = true;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    Ok(params)
}

/// Writes a new file.
fn create(path: &Path, text: &str, mode: u32) -> anyhow::Result<()> {
    let file = OpenOptions::new().write(true).create_new(true).mode(mode).open(path);
    let written = file.and_then(|mut file| file.write_all(text.as_bytes()));
    written.with_context(|| path.display().to_string())
}
