//! `sage redis-server`: a lone node with Redis's command line, for the container image.
//!
//! [`directives`] reads the arguments, and [`table`] turns them into flags of `sage node`. So the
//! variables of `sage node`, such as `SAGE_ARCHIVE`, apply too. [`other_images`] finds the volumes
//! and variables that were meant for another image. `docs/decisions/redis.md` has the reasons.

mod directives;
mod other_images;
mod table;

use std::collections::BTreeSet;
use std::env;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{anyhow, ensure};
use clap::error::ErrorKind;
use clap::{ArgMatches, Args, Command, FromArgMatches};
use sagedb_base::{logs, program};
use sagedb_cli::command_line::{PROTECTED_MODE, without_unusable_variables};
use sagedb_users::{DEFAULT_USER, seed};

use self::other_images::Start;
use self::table::Translation;
use crate::backend::SaveRules;
use crate::cli::serve::node::NodeArgs;
use crate::cli::serve::redis_files;
use crate::server::{self, AccessOptions, ServerOptions};

/// With less, the process and its recent changes leave little for keys (`docs/capacity.md`).
const MEMORY_BYTES_ADVISED: u64 = 512 * 1024 * 1024;

/// Run one durable node with redis-server's flags
///
/// It listens on port 6379 of all addresses, and keeps its data in the current directory. Without a
/// password, it serves only this machine, unless --protected-mode is no. Flags
/// with a counterpart apply. Those that only tune get the nearest behaviour, with a warning, and
/// all others are refused. The variables of `sage node` apply too.
#[derive(Args, Debug)]
#[command(version = program::version(), after_help = "\
Example: a node with a password; and one with a Redis configuration file
  sage redis-server --requirepass secret --maxmemory 1gb --dir /var/lib/sage
  sage redis-server redis.conf --port 6380")]
struct RawArgs {
    /// A configuration file or - for stdin, and then flags such as --port, --bind, --dir,
    /// --requirepass, --user, --aclfile, --maxmemory, --maxmemory-policy and --maxclients
    #[arg(value_name = "ARGUMENT")]
    args: Vec<String>,
}

/// The translated arguments. They are needed before the log and the runtime start.
#[derive(Debug)]
pub(crate) struct RedisServerArgs {
    pub(crate) node: NodeArgs,
    translation: Translation,
    /// Whether the arguments name a configuration file.
    has_file: bool,
}

impl RedisServerArgs {
    /// The filter that `--loglevel` asks for.
    pub(crate) fn log(&self) -> Option<&str> {
        self.translation.other.get("loglevel").map(String::as_str)
    }

    /// Whether `--hide-user-data-from-log` is on.
    pub(crate) fn hides_user_data(&self) -> bool {
        self.translation.other.get("hide-user-data-from-log").is_some_and(|value| value == "yes")
    }

    pub(crate) async fn run(self) -> anyhow::Result<ExitCode> {
        let Self { node, mut translation, has_file } = self;
        ensure!(node.join.is_empty(), "SAGE_JOIN needs `sage node`; this command runs a lone node");
        let has_tls = node.server.scheme() == "https://";
        ensure!(
            !has_tls || translation.unmet_with_tls.is_empty(),
            "{}: SageDB requires no client certificate, and accepts TLS 1.2 and 1.3 with its own \
             ciphers; restrict clients with passwords, and remove these options",
            translation.unmet_with_tls.join(", ")
        );
        logs::set_slow_request(node.server.slow.slow_request);

        let access = with_users(node.server.access()?, &translation)?;
        let has_password = access.requires_password();
        let is_protected = match translation.other.get("protected-mode") {
            Some(given) => given == "yes",
            None => env::var_os(PROTECTED_MODE).is_none_or(|default| default != "no"),
        };

        other_images::check(&Start {
            data: &node.replica.data,
            has_data: redis_files::has_node(&node.replica.data),
            has_file,
            has_password,
            has_acl_file: access.acl_file.is_some() || access.users.is_some(),
            has_tls,
            is_loopback: node.server.listen.is_some_and(|address| address.is_loopback())
                || (is_protected && !has_password),
            port: node.port,
        })?;
        redis_files::check_volume(&node.replica.data, &translation.persistence)?;

        let file_name = take_file_name(&mut translation)?;
        let save_rules = take_save_rules(&mut translation)?;
        let stop_modes = translation.persistence.remove("shutdown-on-sigterm").unwrap_or_default();
        warn_of_differences(&translation);
        if is_protected && !has_password {
            tracing::warn!(
                "no password: unless one was set at runtime, protected mode refuses other machines; \
                 set --requirepass"
            );
        } else if !has_password {
            tracing::warn!(
                "no password: unless one was set at runtime, every client that reaches this port \
                 can read and write; set --requirepass"
            );
        }

        let positive = |name: &str| {
            let number = translation.numbers.get(name).filter(|number| **number > 0)?;
            Some(number.unsigned_abs())
        };
        let mut options = ServerOptions {
            access: AccessOptions { is_alone: true, is_protected, ..access },
            // Unlike `sage node --insecure`, keep the guard against DNS rebinding.
            any_host: false,
            clients_max: positive("maxclients").and_then(|max| usize::try_from(max).ok()),
            idle_timeout: positive("timeout").map(Duration::from_secs),
            parameters: translation.numbers,
            save_rules: Some(save_rules),
            saves_at_stop: !stop_modes.to_ascii_lowercase().contains("nosave"),
            ..node.options()?
        };
        options.save_path = options.save_path.map(|path| path.with_file_name(file_name));

        let max_memory = options.replicas.first().and_then(|replica| replica.max_memory);
        if let Some(bytes) = max_memory.filter(|bytes| *bytes < MEMORY_BYTES_ADVISED) {
            tracing::warn!(
                "a memory limit of {} MiB is too small: it includes up to 75 MiB for the process \
                 and its recent changes; set --maxmemory to at least {}mb, and give a container \
                 twice that",
                bytes >> 20,
                MEMORY_BYTES_ADVISED >> 20
            );
        }

        server::run(vec![options], None).await?;
        Ok(ExitCode::SUCCESS)
    }
}

/// The rules of `save`. An empty `save` stays among the needless directives, because it doesn't
/// keep writes off the disk.
fn take_save_rules(translation: &mut Translation) -> anyhow::Result<SaveRules> {
    let text = translation.persistence.get("save").map_or(SaveRules::REDIS_DEFAULT, String::as_str);
    let rules: SaveRules = text.parse().map_err(|reason| anyhow!("--save: {reason}"))?;
    if !rules.is_empty() {
        translation.persistence.remove("save");
    }
    Ok(rules)
}

/// The value of `dbfilename`.
fn take_file_name(translation: &mut Translation) -> anyhow::Result<String> {
    let given = translation.persistence.remove("dbfilename").filter(|name| !name.is_empty());
    let name = given.unwrap_or_else(|| redis_files::RDB_NAME.into());
    ensure!(!name.contains('/') && name != "..", "--dbfilename can't be a path, just a filename");
    ensure!(!name.starts_with("shard-"), "--dbfilename: SageDB's own files begin with shard-");
    Ok(name)
}

/// Adds the users of the `user` directives or of `aclfile`.
fn with_users(mut access: AccessOptions, given: &Translation) -> anyhow::Result<AccessOptions> {
    let acl_file = given.other.get("aclfile").map(PathBuf::from);
    let sources =
        [given.users.accounts().next().is_some(), acl_file.is_some(), access.users.is_some()];
    ensure!(
        sources.into_iter().filter(|is_given| *is_given).count() <= 1,
        "define users with only one of --user, --aclfile and SAGE_USERS"
    );
    let users = match &acl_file {
        Some(path) => seed::read(path).map_err(|reason| anyhow!("--aclfile {reason}"))?,
        None => given.users.clone(),
    };

    // Redis silently prefers the definition. `CONFIG REWRITE` writes both, with the same password.
    if let Some(default) = users.get(DEFAULT_USER)
        && let Some(hash) = access.password_hash.take()
    {
        ensure!(
            default.passwords.contains(&hash),
            "--requirepass is not a password of the default user that --user or --aclfile \
             defines; remove it, and write a line such as `user default on >PASSWORD ~* &* +@all`"
        );
    }
    Ok(AccessOptions { configured: Some(users), acl_file, ..access })
}

fn warn_of_differences(Translation { approximations, persistence, tuning, .. }: &Translation) {
    for approximation in approximations {
        tracing::warn!("{approximation}");
    }
    if !persistence.is_empty() {
        let options = persistence.keys();
        tracing::warn!(?options, "needless: every write is on disk before it is acknowledged");
    }
    if !tuning.is_empty() {
        tracing::warn!(options = ?tuning, "no effect: these tune Redis's internals or its log");
    }
}

/// Parses the translated flags as `sage node` does, but with Redis's defaults.
fn node_args(translation: &Translation) -> Result<NodeArgs, clap::Error> {
    let mut command = NodeArgs::augment_args(Command::new("node")).no_binary_name(true);
    for (flag, default) in [("port", "6379"), ("listen", "::"), ("data", ".")] {
        command = command.mut_arg(flag, |arg| arg.default_value(default));
    }
    let command = without_unusable_variables(command, &mut BTreeSet::new());

    // A lone node may get another port or address at any start. As Redis, it needs no password.
    let mut flags = vec!["--moved".to_owned(), "--insecure".to_owned()];
    flags.extend(translation.flags.iter().map(|(flag, value)| format!("--{flag}={value}")));
    NodeArgs::from_arg_matches(&command.try_get_matches_from(flags)?)
}

impl FromArgMatches for RedisServerArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let RawArgs { args } = RawArgs::from_arg_matches(matches)?;
        let translation = directives::read(&args)
            .and_then(table::translate)
            .map_err(|error| clap::Error::raw(ErrorKind::InvalidValue, format!("{error:#}")))?;
        let has_file = directives::name_a_file(&args);
        Ok(Self { node: node_args(&translation)?, translation, has_file })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl Args for RedisServerArgs {
    fn augment_args(command: Command) -> Command {
        RawArgs::augment_args(command)
    }

    fn augment_args_for_update(command: Command) -> Command {
        RawArgs::augment_args_for_update(command)
    }
}
