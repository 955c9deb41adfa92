//! `sage user`: the file of users, and their tokens.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, ensure};
use clap::{Args, Subcommand};

use crate::cli::output::{print_line, remark, table};
use crate::users::{self, Grant, Right, User};

/// Manage the users of a cluster and their rights
#[derive(Args, Debug)]
#[command(after_help = "\
Example: a user who writes some keys, and one who may do everything
  sage user add ci --prefix ci: --write
  sage user add ann --all --admin
  sage shard --users users.json --tls-cert m1.pem ...")]
pub(crate) struct UserArgs {
    #[command(subcommand)]
    command: UserCommand,
}

#[derive(Subcommand, Debug)]
enum UserCommand {
    Add(UserAddArgs),
    Token(TokenArgs),
    Remove(UserRemoveArgs),
    /// List the users and their rights
    List(FileArgs),
}

#[derive(Args, Debug)]
struct FileArgs {
    /// The file of users, for `--users` of all servers. Servers notice changes
    #[arg(long, env = "SAGE_USERS", value_name = "FILE", default_value = "users.json")]
    users: PathBuf,
}

#[derive(Args, Debug)]
struct KeysArgs {
    /// The right for keys with this prefix
    #[arg(long)]
    prefix: Option<String>,
    /// The right for all keys
    #[arg(long, conflicts_with = "prefix")]
    all: bool,
}

impl KeysArgs {
    fn prefix(self) -> anyhow::Result<Option<String>> {
        // An empty prefix is usually a variable that was not set.
        ensure!(self.prefix.as_deref() != Some(""), "--prefix is empty; use --all for all keys");
        Ok(self.prefix.or_else(|| self.all.then(String::new)))
    }
}

/// Add a user and print the token, or give a user another right
#[derive(Args, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "three flags of which one is given")]
struct UserAddArgs {
    /// The name
    name: String,
    #[command(flatten)]
    keys: KeysArgs,
    /// Read, list, watch and back up keys. This is the default
    #[arg(long)]
    read: bool,
    /// Also write keys
    #[arg(long, conflicts_with = "read")]
    write: bool,
    /// Also delete many keys at once
    #[arg(long, conflicts_with_all = ["read", "write"])]
    admin: bool,
    #[command(flatten)]
    file: FileArgs,
}

/// Print another token for a user. The old one stays valid until you run this with --drop-old
#[derive(Args, Debug)]
struct TokenArgs {
    /// The name
    name: String,
    /// Remove all tokens except the newest, and make no new one
    #[arg(long)]
    drop_old: bool,
    #[command(flatten)]
    file: FileArgs,
}

/// Remove a user, or only one right with --prefix or --all
#[derive(Args, Debug)]
struct UserRemoveArgs {
    /// The name
    name: String,
    #[command(flatten)]
    keys: KeysArgs,
    #[command(flatten)]
    file: FileArgs,
}

impl UserArgs {
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        match self.command {
            UserCommand::Add(args) => {
                let _lock = args.file.lock()?;
                args.run()?;
            }
            UserCommand::Token(args) => {
                let _lock = args.file.lock()?;
                args.run()?;
            }
            UserCommand::Remove(args) => {
                let _lock = args.file.lock()?;
                args.run()?;
            }
            UserCommand::List(file) => print_line(&rights(&file.read()?))?,
        }
        Ok(ExitCode::SUCCESS)
    }
}

impl FileArgs {
    /// Locks the file's directory against other commands. They replace the file, so the file itself
    /// can't be locked.
    fn lock(&self) -> anyhow::Result<File> {
        let dir = self.users.parent().filter(|dir| !dir.as_os_str().is_empty());
        let dir = dir.unwrap_or(Path::new("."));
        let lock = File::open(dir).and_then(|dir| dir.lock().map(|()| dir));
        lock.with_context(|| dir.display().to_string())
    }

    fn read(&self) -> anyhow::Result<Vec<User>> {
        users::read(&self.users).map_err(anyhow::Error::msg)
    }

    /// Writes the file, and shows the rights that the user `changed` has now.
    fn write(&self, users: &[User], changed: &str) -> anyhow::Result<()> {
        users::write(&self.users, users).with_context(|| self.users.display().to_string())?;
        if let Some(user) = users.iter().find(|user| user.name == changed) {
            remark(&rights(std::slice::from_ref(user)));
        }
        Ok(())
    }
}

impl UserAddArgs {
    fn run(self) -> anyhow::Result<()> {
        let is_name = !self.name.is_empty() && !self.name.contains(':');
        ensure!(is_name, "a name must not be empty or contain a colon");
        let right = match (self.admin, self.write) {
            (true, _) => Right::Admin,
            (false, true) => Right::Write,
            (false, false) => Right::Read,
        };
        let prefix = self.keys.prefix()?.context("use --prefix for some keys, or --all")?;
        let grant = Grant { prefix, right };
        let mut all = if self.file.users.exists() { self.file.read()? } else { Vec::new() };
        if let Some(user) = all.iter_mut().find(|user| user.name == self.name) {
            user.grants.retain(|old| old.prefix != grant.prefix);
            user.grants.push(grant);
            return self.file.write(&all, &self.name);
        }
        let (mut user, token) = User::new(self.name.clone());
        user.grants.push(grant);
        all.push(user);
        self.file.write(&all, &self.name)?;
        print_line(&token)
    }
}

impl TokenArgs {
    fn run(self) -> anyhow::Result<()> {
        let mut all = self.file.read()?;
        let user = find(&mut all, &self.name)?;
        if self.drop_old {
            user.token_hashes.drain(..user.token_hashes.len().saturating_sub(1));
            return self.file.write(&all, &self.name);
        }
        let token = user.add_token();
        self.file.write(&all, &self.name)?;
        print_line(&token)
    }
}

impl UserRemoveArgs {
    fn run(self) -> anyhow::Result<()> {
        let mut all = self.file.read()?;
        let user = find(&mut all, &self.name)?;
        if let Some(prefix) = self.keys.prefix()? {
            let before = user.grants.len();
            user.grants.retain(|grant| grant.prefix != prefix);
            ensure!(user.grants.len() < before, "{} has no right for these keys", self.name);
        } else {
            all.retain(|user| user.name != self.name);
        }
        self.file.write(&all, &self.name)
    }
}

fn find<'a>(users: &'a mut [User], name: &str) -> anyhow::Result<&'a mut User> {
    let user = users.iter_mut().find(|user| user.name == name);
    user.with_context(|| format!("there is no user {name}"))
}

/// A table with a line for each right.
fn rights(users: &[User]) -> String {
    let mut rows = Vec::new();
    for user in users {
        let tokens = match user.token_hashes.len() {
            1 => String::new(),
            several => format!("{several} tokens"),
        };
        let mut add = |right: &str, keys| {
            rows.push(vec![user.name.clone(), right.into(), keys, tokens.clone()]);
        };
        for Grant { prefix, right } in &user.grants {
            let keys = if prefix.is_empty() { "all keys".into() } else { format!("{prefix:?}") };
            add(&format!("{right:?}").to_lowercase(), keys);
        }
        if user.grants.is_empty() {
            add("no rights", String::new());
        }
    }
    table(&rows).trim_end().to_owned()
}
