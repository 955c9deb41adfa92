//! The arguments that decide which clients and which peers a server admits.

use std::path::PathBuf;

use anyhow::ensure;
use clap::Args;
use sagedb_users::user::sha256;

use crate::server::{AccessOptions, AllowedOrigin};

/// The passwords of clients, and the secret of peers.
#[derive(Args, Debug)]
pub(crate) struct AccessArgs {
    /// The password of the default user, as in Redis; empty for none. It is not stored, so give it
    /// to all servers, at each start. Prefer the variable, because other users can see flags
    #[arg(long, env = "SAGE_REQUIREPASS", hide_env_values = true, value_name = "PASSWORD")]
    requirepass: Option<String>,
    /// The first users of the cluster: a file of `sage user --users`, or a Redis ACL file.
    /// Without users or a password, everybody may do everything
    #[arg(long, env = "SAGE_USERS", value_name = "FILE")]
    users: Option<PathBuf>,
    /// Recover a lost administrator: the users of --users replace those of the same names. Use it
    /// for one start of one node or coordinator
    #[arg(long, requires = "users")]
    reseed_users: bool,
    /// A file with a random secret that servers prove to each other, the same for all. Several
    /// servers need it if they have --requirepass or --users, but no TLS
    #[arg(long, env = "SAGE_PEER_SECRET_FILE", value_name = "FILE")]
    peer_secret_file: Option<PathBuf>,
    /// The origins whose web pages may call the HTTP API, such as `http://localhost:5173`. `*`
    /// allows all others, too, but only with the token of a user who has a password
    #[arg(long, env = "SAGE_ALLOW_ORIGIN", value_name = "ORIGIN,ORIGIN", value_delimiter = ',')]
    allow_origin: Vec<AllowedOrigin>,
}

impl AccessArgs {
    pub(crate) fn options(&self) -> anyhow::Result<AccessOptions> {
        let password = self.requirepass.as_ref().filter(|password| !password.is_empty());
        ensure!(
            password.is_none() || self.users.is_none(),
            "--requirepass and --users both define the default user; use only the file, with a \
             line such as `user default on >PASSWORD ~* &* +@all`"
        );

        Ok(AccessOptions {
            password_hash: password.map(|password| sha256(password.as_bytes())),
            users: self.users.clone(),
            reseeds_users: self.reseed_users,
            peer_secret: self.peer_secret_file.clone(),
            allowed_origins: self.allow_origin.clone(),
            ..AccessOptions::default()
        })
    }
}
