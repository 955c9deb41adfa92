//! Makes certificates and a user for a cluster, with the commands that operators use.

use std::path::Path;

use anyhow::{Context, Result, ensure};

use crate::client::Access;
use crate::cluster::process::Launch;

/// The host of all certificates.
pub(super) const HOST: &str = "127.0.0.1";
pub(super) const CERTIFICATES: &str = "certificates";
pub(super) const USERS: &str = "users.acl";

/// Writes the files into the working directory of the servers.
pub(super) fn secure(program: &Path, directory: &Path) -> Result<Access> {
    run(program, directory, &["cert", "new", CERTIFICATES, "--hosts", HOST])?;
    let user = ["user", "add", "jepsen", "--all", "--admin", "--users", USERS];
    let token = run(program, directory, &user)?;
    Ok(Access {
        authority: Some(directory.join(CERTIFICATES).join("ca.pem")),
        token: Some(token.trim().into()),
    })
}

fn run(program: &Path, directory: &Path, args: &[&str]) -> Result<String> {
    let launch = Launch {
        name: args[0].into(),
        program: program.into(),
        args: args.iter().map(ToString::to_string).collect(),
        directory: directory.into(),
        env: Vec::new(),
    };
    let output = launch.command().output().context("sage can't be started")?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "sage {}: {errors}", args.join(" "));
    Ok(String::from_utf8(output.stdout)?)
}
