//! Keeps passwords out of the process list, which every user of the machine can read.
//!
//! A process with such arguments replaces itself before it reads anything: the new image has a
//! placeholder for each of them, and finds the text in its environment. Only the process's own user
//! can read that. The process id, the open files and the other arguments stay.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::{env, io};

/// The variable with the hidden arguments by their positions, as JSON.
pub(crate) const HIDDEN_ARGUMENTS: &str = "SAGE_HIDDEN_ARGUMENTS";
const PLACEHOLDER: &str = "(hidden)";

/// The commands that take ACL rules.
const WITH_RULES: [&str; 2] = ["redis-server", "user"];

/// Restarts the process if its arguments show a password. Returns only if they don't, or on
/// failure.
pub fn hide() -> io::Result<()> {
    let mut args: Vec<OsString> = env::args_os().collect();
    let hidden = find_passwords(&args);
    if hidden.is_empty() {
        return Ok(());
    }

    for at in hidden.keys() {
        args[*at] = PLACEHOLDER.into();
    }
    let mut command = Command::new(env::current_exe()?);
    command.arg0(&args[0]).args(&args[1..]);
    Err(command.env(HIDDEN_ARGUMENTS, serde_json::to_string(&hidden)?).exec())
}

/// The arguments of the process, as they were given.
pub(crate) fn all() -> Vec<OsString> {
    let hidden = env::var(HIDDEN_ARGUMENTS).ok().and_then(|json| serde_json::from_str(&json).ok());
    let hidden: BTreeMap<usize, String> = hidden.unwrap_or_default();

    let mut args: Vec<OsString> = env::args_os().collect();
    for (at, text) in hidden {
        if let Some(arg) = args.get_mut(at).filter(|arg| *arg == PLACEHOLDER) {
            *arg = text.into();
        }
    }
    args
}

/// The arguments that may contain a password, by their positions.
fn find_passwords(args: &[OsString]) -> BTreeMap<usize, String> {
    let has_rules = args.iter().any(|arg| WITH_RULES.iter().any(|command| arg == command));

    let mut found = BTreeMap::new();
    let mut follows_flag = false;
    for (at, arg) in args.iter().enumerate().skip(1) {
        let text = arg.to_str().unwrap_or_default();
        let (name, value) = text.split_once(['=', ' ']).unwrap_or((text, ""));
        let is_flag = takes_password(name);

        let is_url = text.contains("://") && text.contains(['@', '?']);
        let is_rule =
            has_rules && text.split(' ').any(|rule| rule.starts_with(['>', '<', '#', '!']));
        let has_password = follows_flag || (is_flag && !value.is_empty()) || is_url || is_rule;
        if has_password && !text.is_empty() && text != PLACEHOLDER {
            found.insert(at, text.to_owned());
        }
        follows_flag = is_flag && value.is_empty();
    }
    found
}

/// For example `--requirepass`, `--masterauth` and `--tls-key-file-pass`.
fn takes_password(flag: &str) -> bool {
    let flag = flag.to_ascii_lowercase();
    flag.starts_with("--") && ["pass", "password", "auth"].iter().any(|end| flag.ends_with(end))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exactly_the_arguments_with_passwords_are_hidden() {
        for line in [
            "node|--port|4000|--requirepass|secret|--data|d",
            "node|--requirepass=secret|--proxy|http://ann:secret@proxy:3128",
            "redis-server|-|--RequirePass secret|--masterauth|--secret|--dir|d",
            "redis-server|--user|ann|on|>secret|~*|--user bob on #secret",
            "user|set|ann|--|<secret",
            "migrate|redis://:secret@m1|--url=redis://m2?password=secret",
            "put|page|<html>|--url|http://m1:4000",
        ] {
            let args: Vec<OsString> = format!("sage|{line}").split('|').map(Into::into).collect();
            let expected: Vec<_> = line.split('|').filter(|arg| arg.contains("secret")).collect();
            assert_eq!(find_passwords(&args).into_values().collect::<Vec<_>>(), expected);
        }
    }
}
