//! Which clients and which peers a server admits when it starts.
//!
//! The protocol between processes bypasses all users. So a server whose flags require a password
//! also authenticates its peers: by TLS, or by a secret. [`guard`](super::guard) has the rules for
//! a password that is set at runtime.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use anyhow::{Context, ensure};
use sagedb_rpc::PeerSecret;
use sagedb_users::user::sha256;
use sagedb_users::{UserTable, Users, seed};

use crate::api::AllowedOrigin;

/// The shortest secret, in bytes. An eavesdropper can test guesses offline.
const SECRET_BYTES_MIN: usize = 16;
/// The longest file with a secret, in bytes.
const SECRET_BYTES_MAX: usize = 4096;

/// The secret of servers that have no peers in other processes. They still connect to themselves,
/// and those of `sage dev` to each other.
pub(super) static PROCESS_SECRET: LazyLock<PeerSecret> = LazyLock::new(PeerSecret::random);

/// The credentials on the command line.
#[derive(Clone, Debug, Default)]
pub(crate) struct AccessOptions {
    /// The SHA-256 of the default user's password.
    pub(crate) password_hash: Option<String>,
    /// The users of a cluster that has none yet.
    pub(crate) users: Option<PathBuf>,
    /// Whether the users in that file also replace the cluster's users of the same names.
    pub(crate) reseeds_users: bool,
    /// The users in the configuration of `sage redis-server`, which may lack the default user.
    pub(crate) configured: Option<UserTable>,
    /// The ACL file from which they were read.
    pub(crate) acl_file: Option<PathBuf>,
    pub(crate) peer_secret: Option<PathBuf>,
    /// The origins whose web pages may call the API.
    pub(crate) allowed_origins: Vec<AllowedOrigin>,
    /// Whether the server can never have peers. It refuses them then, also without a password.
    pub(crate) is_alone: bool,
    /// Whether the server starts in [protected mode](super::guard).
    pub(crate) is_protected: bool,
}

impl AccessOptions {
    /// Whether the server never admits a client without a password.
    pub(crate) fn requires_password(&self) -> bool {
        self.password_hash.is_some()
            || self.users.is_some()
            || self.configured.as_ref().is_some_and(UserTable::closes_default_user)
    }

    /// The files that other users of the machine should not read.
    pub(super) fn files(&self) -> impl Iterator<Item = &PathBuf> {
        self.users.iter().chain(&self.acl_file).chain(&self.peer_secret)
    }

    /// The users until those of the cluster are loaded.
    pub(super) fn read_users(&self) -> anyhow::Result<Users> {
        let users = self.read_password_or_seed()?;
        Ok(match self.configured.clone() {
            Some(configured) => users.with_configured(configured, self.acl_file.is_some()),
            None => users,
        })
    }

    fn read_password_or_seed(&self) -> anyhow::Result<Users> {
        if let Some(hash) = &self.password_hash {
            return Ok(Users::with_password(hash.clone()));
        }
        let Some(path) = &self.users else { return Ok(Users::new(None)) };

        let table = seed::read(path).map_err(anyhow::Error::msg)?;
        let reason = "the default user must be off or have a password";
        ensure!(table.anonymous().is_none(), "{}: {reason}", path.display());
        Ok(Users::new(Some(table)))
    }

    /// The secret that peers must prove, if any.
    pub(super) fn read_secret(
        &self,
        users: &UserTable,
        has_tls: bool,
    ) -> anyhow::Result<Option<PeerSecret>> {
        match &self.peer_secret {
            Some(path) => read_secret_file(path, users)
                .map(Some)
                .with_context(|| format!("--peer-secret-file {}", path.display())),
            None if (self.is_alone || self.requires_password()) && !has_tls => {
                Ok(Some(PROCESS_SECRET.clone()))
            }
            None => Ok(None),
        }
    }
}

fn read_secret_file(path: &Path, users: &UserTable) -> anyhow::Result<PeerSecret> {
    let mut content = Vec::new();
    File::open(path)?.take(SECRET_BYTES_MAX as u64 + 1).read_to_end(&mut content)?;

    // Copies of the file may differ in their line endings.
    let secret = content.trim_ascii();
    ensure!(
        secret.len() >= SECRET_BYTES_MIN && content.len() <= SECRET_BYTES_MAX,
        "a secret has {SECRET_BYTES_MIN} to {SECRET_BYTES_MAX} bytes; make one with `openssl rand \
         -hex 32`"
    );

    let hash = sha256(secret);
    ensure!(
        !users.accounts().any(|account| account.passwords.contains(&hash)),
        "the secret is also a password, so a client could pose as a node; use another one"
    );
    Ok(PeerSecret::new(secret))
}
