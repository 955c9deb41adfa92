//! `sage user`: the users of a cluster, or of the file that seeds a new one.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, ensure};
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use clap::{Args, Subcommand};
use sagedb_client::ClientError;
use sagedb_types::host;
use sagedb_types::http::users::{UserChange, UsersBody};
use sagedb_users::UserTable;
use sagedb_users::seed::{self, Grant, UserRole};
use sagedb_users::user::sha256;
use serde_json::json;

use crate::args::RemoteArgs;
use crate::output::remark;

/// Manage users and their rights, as Redis's ACL command does
#[derive(Args, Debug)]
#[command(after_help = "\
Example: create the first administrator, in a file that seeds a new cluster
  sage user add ann --all --admin --users users.acl > ann.token
  sage node --users users.acl --tls-cert m1.pem ...
Example: add a user to the running cluster, and deny two commands
  sage user add ci --prefix ci: --write --token-file ann.token
  sage user set ci --token-file ann.token -- -keys -eval")]
pub struct UserArgs {
    #[command(subcommand)]
    command: UserCommand,
}

#[derive(Subcommand, Debug)]
enum UserCommand {
    Add(UserAddArgs),
    /// Create or change a user with the rules of ACL SETUSER
    Set {
        /// The name
        name: String,
        /// Such as `off`, `~cache:*` or `+@read`. Put `--` before rules that begin with a dash
        #[arg(value_name = "RULE", required = true)]
        rules: Vec<String>,
        #[command(flatten)]
        store: StoreArgs,
    },
    /// Print another token for a user. The old one stays valid until you run this with --drop-old
    Token {
        /// The name
        name: String,
        /// Remove all tokens and passwords except the newest, and make no new one
        #[arg(long)]
        drop_old: bool,
        #[command(flatten)]
        store: StoreArgs,
    },
    /// Remove a user, and end the user's connections
    Remove {
        /// The name
        name: String,
        #[command(flatten)]
        store: StoreArgs,
    },
    /// List the users and their rules, as a file for --users
    List(StoreArgs),
}

#[derive(Args, Debug)]
struct StoreArgs {
    /// Use this file instead of a running cluster. It only seeds a new cluster
    #[arg(long, value_name = "FILE")]
    users: Option<PathBuf>,
    #[command(flatten)]
    remote: RemoteArgs,
}

/// Add a user, and print the token
#[derive(Args, Debug)]
struct UserAddArgs {
    /// The name
    name: String,
    /// Allow keys and channels with this prefix. Can be repeated
    #[arg(long)]
    prefix: Vec<String>,
    /// Allow all keys and channels
    #[arg(long, conflicts_with = "prefix")]
    all: bool,
    /// Read, list, watch and back up keys. This is the default
    #[arg(long)]
    read: bool,
    /// Also write keys, and publish
    #[arg(long, conflicts_with = "read")]
    write: bool,
    /// Also delete many keys at once. With --all: do everything
    #[arg(long, conflicts_with_all = ["read", "write"])]
    admin: bool,
    #[command(flatten)]
    store: StoreArgs,
}

impl UserArgs {
    pub(crate) async fn run(self) -> anyhow::Result<ExitCode> {
        let existing = |name| UserChange { name, exists: Some(true), ..UserChange::default() };
        match self.command {
            UserCommand::Add(args) => args.store.add_token(args.change()?).await?,
            UserCommand::Set { name, rules, store } => {
                store.apply(UserChange { name, rules, ..UserChange::default() }).await?;
            }
            UserCommand::Token { name, drop_old: false, store } => {
                store.add_token(existing(name)).await?;
            }
            UserCommand::Token { name, drop_old: true, store } => {
                let table = store.read().await?;
                let passwords = table.get(&name).into_iter().flat_map(|user| user.passwords.iter());
                let old = passwords.rev().skip(1);
                let rules = old.map(|hash| format!("!{hash}")).collect();
                store.apply(UserChange { rules, ..existing(name) }).await?;
            }
            UserCommand::Remove { name, store } => {
                store.apply(UserChange { delete: true, ..existing(name) }).await?;
            }
            UserCommand::List(store) => {
                let body = UsersBody { users: store.read().await?.lines() };
                store.remote.form.output.print(&body, |body| body.users.join("\n"))?;
            }
        }
        Ok(ExitCode::SUCCESS)
    }
}

impl UserAddArgs {
    fn change(&self) -> anyhow::Result<UserChange> {
        // HTTP's basic authentication ends the name there.
        ensure!(!self.name.contains(':'), "a name must not contain a colon");
        ensure!(self.all || !self.prefix.is_empty(), "use --prefix for some keys, or --all");
        // An empty prefix is usually a variable that was not set.
        ensure!(!self.prefix.contains(&String::new()), "--prefix is empty; use --all for all keys");

        let role = match (self.admin, self.write) {
            (true, _) => UserRole::Admin,
            (false, true) => UserRole::Write,
            (false, false) => UserRole::Read,
        };

        let prefixes = self.prefix.iter().cloned().chain(self.all.then(String::new));
        let mut rules =
            seed::rules(&prefixes.map(|prefix| Grant { prefix, role }).collect::<Vec<_>>());
        rules.push("on".into());
        Ok(UserChange { name: self.name.clone(), rules, delete: false, exists: Some(false) })
    }
}

impl StoreArgs {
    async fn read(&self) -> anyhow::Result<UserTable> {
        match &self.users {
            Some(file) => seed::read(file).map_err(anyhow::Error::msg),
            None => parse(self.remote.client()?.users().await),
        }
    }

    /// Applies a change that also adds a token of 256 random bits, and prints that.
    async fn add_token(&self, mut change: UserChange) -> anyhow::Result<()> {
        let bits: Vec<u8> = (0..4).flat_map(|_| host::random().to_le_bytes()).collect();
        let token = BASE64_URL_SAFE_NO_PAD.encode(bits);
        change.rules.push(format!("#{}", sha256(token.as_bytes())));
        self.apply(change).await?;
        self.remote.form.output.print(&json!({ "token": token }), |_| token.clone())
    }

    /// Applies a change, and shows the user's rules after it.
    async fn apply(&self, change: UserChange) -> anyhow::Result<()> {
        let table = match &self.users {
            Some(file) => change_file(file, &change)?,
            None => parse(self.remote.client()?.change_users(std::slice::from_ref(&change)).await)?,
        };

        if self.users.is_none() && !table.has_admin() {
            remark("warning: no administrator is left; --reseed-users of a node recovers one");
        }

        // Show the rules without the hashes of the passwords.
        if let Some(account) = table.get(&change.name) {
            let line = account.to_string();
            let rules =
                line.split(' ').map(|rule| if rule.starts_with('#') { "#..." } else { rule });
            remark(&rules.collect::<Vec<_>>().join(" "));
        }

        if self.users.is_some() {
            remark(
                "this file only seeds a new cluster; to change a running one, leave out --users",
            );
        } else if table.anonymous().is_some() {
            remark("clients need no password until you run `sage user set default off`");
        }
        Ok(())
    }
}

fn parse(response: Result<UsersBody, ClientError>) -> anyhow::Result<UserTable> {
    match response {
        Ok(body) => UserTable::parse(&body.users.join("\n")).map_err(anyhow::Error::msg),
        Err(error @ ClientError::Api { .. }) => Err(error.into()),
        Err(error) => {
            Err(error).context("this needs a running cluster, or --users FILE for a new one")
        }
    }
}

fn change_file(file: &Path, change: &UserChange) -> anyhow::Result<UserTable> {
    // Other commands replace the file, so the file itself can't be locked.
    let dir = file.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let lock = File::open(dir).and_then(|dir| dir.lock().map(|()| dir));
    let _lock = lock.with_context(|| dir.display().to_string())?;
    let table = if file.exists() { seed::read(file) } else { UserTable::parse("") };
    let mut table = table.map_err(anyhow::Error::msg)?;
    table.apply(change).map_err(anyhow::Error::msg)?;
    seed::write(file, &table).with_context(|| file.display().to_string())?;
    Ok(table)
}
