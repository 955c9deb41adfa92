//! Separates flags from data on the command line, and defines what the environment may set.
//!
//! Keys and values come from scripts and variables, and may look like flags. So
//! [`CommandLine::parse`] moves them behind `--` before clap sees them. A word is data unless it is
//! exactly a flag of the command. Where it could be both, the command is refused, and the error
//! says how to write either.
//!
//! Environment variables set ports, URLs, directories and limits: the flags with an `env`
//! attribute. Flags that decide what happens to data have none, because a forgotten variable must
//! never change what is written or deleted.

use std::collections::BTreeSet;
use std::env;
use std::ffi::{OsStr, OsString};

use clap::builder::Resettable;
use clap::error::ErrorKind;
use clap::{Arg, ArgMatches, Command};
use sagedb_base::planted;

use crate::args::TOKEN;
use crate::help;
use crate::hidden_arguments::{self, HIDDEN_ARGUMENTS};
use crate::keys::lock::LOCK_VERSION;
use crate::output::Format;

/// Flags that replace a key or value. `--file=x` could also be data from a variable, so these flags
/// must be written as two arguments.
const REPLACE_DATA: [(&str, &str); 2] = [("put", "file"), ("del", "prefix")];

/// The commands that run a server.
const SERVERS: [&str; 5] = ["dev", "node", "redis-server", "shard", "coordinator"];

/// The variable with the default of `protected-mode`, which the container image sets to `no`.
pub const PROTECTED_MODE: &str = "SAGE_PROTECTED_MODE";

/// How to pass data that looks like a flag.
const HINT: &str = "write -- before a key or value that begins with a dash";

/// The arguments of the process.
pub struct CommandLine {
    args: Vec<OsString>,
    command: Command,
    /// Warnings about environment variables that have no effect.
    pub ignored: BTreeSet<String>,
}

impl CommandLine {
    /// Takes the arguments and the environment of this process, for the definitions in `command`.
    pub fn new(command: Command) -> Self {
        let mut line = Self { args: hidden_arguments::all(), command, ignored: BTreeSet::new() };
        let mut ignored = line.variables_without_effect();
        line.command = without_unusable_variables(line.command, &mut ignored);

        // Like Redis, `redis-server` has settings instead of flags.
        if line.flags().iter().any(|word| word == "-h") {
            for server in SERVERS.into_iter().filter(|name| *name != "redis-server") {
                line.command = line.command.mut_subcommand(server, help::shorten);
            }
        }

        let overview = help::overview(&line.command);
        line.command = line.command.help_template(format!(
            "{{about}}\n\n{{usage-heading}} {{usage}}\n\n{overview}\nOptions:\n{{options}}{{after-help}}"
        ));
        line.command.build();
        line.ignored = ignored;
        line
    }

    /// Parses the arguments. A request for help is an error, too.
    pub fn parse(&self) -> Result<ArgMatches, clap::Error> {
        let mut command = self.command.clone();
        let args = self.separated().map_err(|why| command.error(ErrorKind::InvalidValue, why))?;
        command.try_get_matches_from_mut(args)
    }

    /// The form of results, which errors have, too. Works even if the arguments are invalid.
    pub fn format(&self) -> Format {
        let value = self.value(&["-o", "--output"]);
        let is_json =
            value.as_deref() == Some("json") || self.flags().iter().any(|flag| flag == "-ojson");
        if is_json { Format::Json } else { Format::Text }
    }

    /// Whether log lines are JSON. Works even if the arguments are invalid.
    pub fn logs_json(&self) -> bool {
        let value = self.value(&["--log-format"]);
        value.or_else(|| env::var("SAGE_LOG_FORMAT").ok()).is_some_and(|value| value == "json")
    }

    /// The value of the first of these flags.
    fn value(&self, names: &[&str]) -> Option<String> {
        let mut args = self.flags().iter().map(|word| word.to_string_lossy());
        while let Some(word) = args.next() {
            match word.split_once('=') {
                Some((name, value)) if names.contains(&name) => return Some(value.to_owned()),
                None if names.contains(&&*word) => return args.next().map(Into::into),
                Some(_) | None => {}
            }
        }
        None
    }

    /// Replaces each flag in an error message that was set by an environment variable with the name
    /// of that variable.
    pub fn with_sources(&self, message: &str) -> String {
        let command = self.subcommand().map_or(&self.command, |(_, command)| command);
        let typed: Vec<_> = self.flags().iter().map(|word| word.to_string_lossy()).collect();

        let mut message = message.to_owned();
        for arg in command.get_arguments() {
            let (Some(flag), Some(variable)) = (arg.get_long(), arg.get_env()) else { continue };
            let flag = format!("--{flag}");
            let is_typed = typed.iter().any(|word| word.split('=').next() == Some(flag.as_str()));
            if env::var_os(variable).is_none() || is_typed {
                continue;
            }
            let variable = variable.to_string_lossy();
            message = message.replace(&format!("'{arg}'"), &variable).replace(&flag, &variable);
        }
        message
    }

    /// A hint for errors that may be about data that was taken for a flag.
    pub fn hint(&self, error: &clap::Error) -> Option<&'static str> {
        let (_, command) = self.subcommand()?;
        let takes_data = command.get_positionals().next().is_some();
        let has_dash = self.flags().iter().any(|word| word.as_encoded_bytes().starts_with(b"-"));
        let is_unclear =
            matches!(error.kind(), ErrorKind::UnknownArgument | ErrorKind::MissingRequiredArgument);
        (takes_data && is_unclear && has_dash).then_some(HINT)
    }

    /// Warnings about variables that look like settings of this command but are not.
    fn variables_without_effect(&self) -> BTreeSet<String> {
        let Some((_, command)) = self.subcommand() else { return BTreeSet::new() };
        let name = command.get_name();

        let mut ignored = BTreeSet::new();
        for flag in command.get_arguments().filter(|arg| arg.get_env().is_none()) {
            let Some(flag) = flag.get_long() else { continue };
            let variable = variable_of(flag);
            if env::var_os(&variable).is_some_and(|value| !value.is_empty()) {
                let warning = format!("{variable} has no effect on `sage {name}`; use --{flag}");
                ignored.insert(warning);
            }
        }

        // A server with a misspelt `SAGE_QUORM=3` is less safe than its operator believes.
        if SERVERS.contains(&name) {
            ignored.extend(unknown_variables(&self.command));
            ignored.extend(variables_of_other_servers(&self.command, name));
        }
        ignored
    }

    /// The arguments before `--`.
    fn flags(&self) -> &[OsString] {
        let end = self.args.iter().position(|word| word == "--").unwrap_or(self.args.len());
        &self.args[..end]
    }

    /// The subcommand and its position.
    fn subcommand(&self) -> Option<(usize, &Command)> {
        let mut at = 1;
        while self.args.get(at)?.as_encoded_bytes().starts_with(b"-") {
            // These are the only flags with a value that may come first.
            let has_value = self.args[at] == "--log" || self.args[at] == "--log-format";
            at += if has_value { 2 } else { 1 };
        }
        let command = self.command.find_subcommand(&self.args[at])?;
        let nested = self.args.get(at + 1).and_then(|word| command.find_subcommand(word));
        Some(nested.map_or((at, command), |nested| (at + 1, nested)))
    }

    /// The arguments with all data moved behind `--`.
    fn separated(&self) -> Result<Vec<OsString>, String> {
        let Some((at, command)) = self.subcommand() else { return Ok(self.args.clone()) };
        let expected = command.get_positionals().count();
        if expected == 0 {
            return Ok(self.args.clone());
        }

        let name = command.get_name();
        let mut flags = self.args[..=at].to_vec();
        let mut data = Vec::new();
        let mut wants_help = false;
        let mut args = self.args[at + 1..].iter().cloned().peekable();

        // Redis's flags have a syntax of their own.
        let is_ours =
            |word: &OsString| matches!(word.to_str(), Some("-h" | "--help" | "-V" | "--version"));
        if name == "redis-server" && !args.peek().is_some_and(is_ours) {
            data.extend(args.by_ref());
        }

        while let Some(word) = args.next() {
            let may_be_data = data.len() < expected;
            match classify(command, &word, may_be_data)? {
                Word::Data if word == "-" && name == "put" && data.len() == 1 => {
                    return Err(format!(
                        "- may be stdin or data; write --file - for stdin, and {HINT}"
                    ));
                }
                Word::Data => data.push(word),
                Word::Separator => data.extend(args.by_ref()),
                Word::Flag { takes_value } => {
                    wants_help |= word == "--help" || word == "-h";
                    let value = if takes_value { args.next() } else { None };
                    if takes_value && value.is_none() && may_be_data {
                        let word = word.to_string_lossy();
                        return Err(format!("{word} needs a value if it is a flag; {HINT}"));
                    }
                    flags.push(word);
                    flags.extend(value);
                }
            }
        }

        if wants_help && !data.is_empty() {
            return Err(format!("for help, run `sage {name} --help` alone; {HINT}"));
        }
        if !data.is_empty() {
            flags.push("--".into());
            flags.append(&mut data);
        }
        Ok(flags)
    }
}

/// A word after the name of a subcommand.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Word {
    Data,
    Flag {
        /// Whether the next word is its value.
        takes_value: bool,
    },
    /// `--`: only data follows.
    Separator,
}

/// Classifies a word as a flag or data. Fails if the word could be either. It can only be data if a
/// key or value is still missing.
fn classify(command: &Command, word: &OsStr, may_be_data: bool) -> Result<Word, String> {
    let Some(dashed) = word.to_str().filter(|word| word.len() > 1 && word.starts_with('-')) else {
        return Ok(Word::Data);
    };

    let takes_value = |arg: &Arg| arg.get_action().takes_values();
    let mut flags = command.get_arguments().filter(|arg| !arg.is_positional());
    let Some(long) = dashed.strip_prefix("--") else {
        let letters: Vec<char> = dashed.chars().skip(1).collect();
        return match (flags.find(|arg| arg.get_short() == letters.first().copied()), &letters[..]) {
            (Some(arg), [_]) => Ok(Word::Flag { takes_value: takes_value(arg) }),
            (Some(arg), [letter, ..]) if takes_value(arg) && may_be_data => {
                Err(format!("{dashed} may be the flag -{letter} with a value, or data; {HINT}"))
            }
            // Several short flags in one word are not supported.
            _ if may_be_data => Ok(Word::Data),
            _ => Ok(Word::Flag { takes_value: false }),
        };
    };

    match long.split_once('=') {
        None if long.is_empty() => Ok(Word::Separator),
        // clap reports unknown flags.
        None => {
            let known = flags.find(|arg| arg.get_long() == Some(long));
            Ok(Word::Flag { takes_value: known.is_some_and(takes_value) })
        }
        Some((name, value))
            if may_be_data && REPLACE_DATA.contains(&(command.get_name(), name)) =>
        {
            Err(format!(
                "{dashed} may be a flag or data; write --{name} {value} for the flag, and {HINT}"
            ))
        }
        Some(_) => Ok(Word::Flag { takes_value: false }),
    }
}

/// The environment variable of a flag.
fn variable_of(flag: &str) -> String {
    format!("SAGE_{}", flag.to_uppercase().replace('-', "_"))
}

/// Warnings about variables that look like settings but belong to no flag of any command.
fn unknown_variables(command: &Command) -> BTreeSet<String> {
    let commands = command.get_subcommands().chain([command]);
    let flags = commands.flat_map(Command::get_arguments).filter_map(Arg::get_long);
    let known: BTreeSet<String> = flags
        .map(variable_of)
        .chain([planted::VARIABLE, "SAGE_VERIFY", TOKEN, LOCK_VERSION].map(Into::into))
        .chain([PROTECTED_MODE, HIDDEN_ARGUMENTS].map(Into::into))
        .collect();

    // Kubernetes describes each service in variables: SAGE_SERVICE_HOST, SAGE_PORT_4000_TCP_ADDR.
    let is_service = |name: &str| {
        name.contains("_SERVICE_") || name.contains("_PORT_") || name.ends_with("_PORT")
    };
    let names = env::vars_os().filter_map(|(name, _)| name.into_string().ok());
    names
        .filter(|name| name.starts_with("SAGE_") && !known.contains(name) && !is_service(name))
        .map(|name| format!("{name} is not a setting and has no effect"))
        .collect()
}

/// Warnings about variables of flags that only other servers have. For example, `sage node` with
/// `SAGE_REPLICAS` instead of `SAGE_JOIN` is not replicated.
fn variables_of_other_servers(all: &Command, server: &str) -> BTreeSet<String> {
    let flags_of = |name| all.find_subcommand(name).into_iter().flat_map(Command::get_arguments);

    // `sage redis-server` runs a node. Variables of clients may be meant for later commands.
    let own = flags_of(if server == "redis-server" { "node" } else { server });
    let expected: BTreeSet<_> = own.chain(flags_of("status")).map(Arg::get_long).collect();

    let mut warnings = BTreeSet::new();
    for flag in SERVERS.into_iter().flat_map(flags_of) {
        if !expected.contains(&flag.get_long())
            && let Some(variable) = flag.get_env()
            && env::var_os(variable).is_some_and(|value| !value.is_empty())
        {
            warnings.insert(format!("{} has no effect on `sage {server}`", variable.display()));
        }
    }
    warnings
}

/// Makes flags ignore those of their variables that have no usable value. Adds the warnings to
/// `ignored`.
pub fn without_unusable_variables(command: Command, ignored: &mut BTreeSet<String>) -> Command {
    let command = command.mut_args(|arg| without_unusable_variable(arg, ignored));
    command.mut_subcommands(|command| without_unusable_variables(command, ignored))
}

/// Detaches a flag from its variable if that is empty or describes a Kubernetes service.
fn without_unusable_variable(arg: Arg, ignored: &mut BTreeSet<String>) -> Arg {
    let Some(variable) = arg.get_env() else { return arg };
    let Some(value) = env::var_os(variable) else { return arg };
    let variable = variable.to_string_lossy();
    let value = value.to_string_lossy();

    // With a service called `sage`, every pod has SAGE_PORT=tcp://10.96.0.12:4000.
    let is_service = variable.ends_with("_PORT") && value.contains("://");
    if is_service {
        ignored.insert(format!(
            "{variable}={value} describes a service, not a port to listen on, and is ignored"
        ));
    }
    if value.is_empty() || is_service { arg.env(Resettable::Reset) } else { arg }
}
