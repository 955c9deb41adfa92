//! What is generated from the definitions of the commands: `sage completions`, `sage man` and
//! `docs/cli.md`.
//!
//! To update `docs/cli.md`, run `UPDATE_EXPECT=1 cargo test --lib cli::reference`.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context;
use clap::{Args, CommandFactory};
use clap_complete::Shell;
use sagedb_cli::output::print;

use crate::cli::Cli;

/// Print a completion script for a shell
#[derive(Args, Debug)]
#[command(after_help = "\
Example: for this shell only, and for every new shell
  source <(sage completions bash)
  sage completions bash > /etc/bash_completion.d/sage
  sage completions fish > ~/.config/fish/completions/sage.fish")]
pub(super) struct CompletionsArgs {
    /// The shell
    shell: Shell,
}

impl CompletionsArgs {
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        let mut script = Vec::new();
        clap_complete::generate(self.shell, &mut Cli::command(), "sage", &mut script);
        print(&script)?;
        Ok(ExitCode::SUCCESS)
    }
}

/// Write manual pages: sage.1, and one for each command, such as sage-put.1
#[derive(Args, Debug)]
#[command(after_help = "\
Example: install the pages, then read one
  sage man /usr/local/share/man/man1
  man sage-shard")]
pub(super) struct ManArgs {
    /// The directory for the pages. It is created if it does not exist
    dir: PathBuf,
}

impl ManArgs {
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        let name = || self.dir.display().to_string();
        std::fs::create_dir_all(&self.dir).with_context(name)?;
        clap_mangen::generate_to(Cli::command(), &self.dir).with_context(name)?;
        Ok(ExitCode::SUCCESS)
    }
}

#[cfg(test)]
mod tests {
    use std::fmt::Write;

    use clap::Arg;
    use expect_test::expect_file;

    use super::*;

    const HEAD: &str = "\
# Command line

Every command, flag, environment variable and exit code. `sage COMMAND --help` shows the same with examples;
`sage man DIR` writes manual pages, and `sage completions SHELL` prints a completion script.

**Flags and data.** A key or value may begin with a dash: `sage put temperature -5`. Where it could also be a flag, the
command is refused with exit code 2. Scripts should put `--` before keys and values, as in
`sage put -- \"$key\" \"$value\"`: everything after it is data.

**Environment.** Environment variables set ports, URLs, directories and limits. None changes what a command writes,
and one that looks as if it did is reported. A flag overrides its variable, and an empty variable counts as not set.
`SAGE_PORT=tcp://…`, which Kubernetes sets for a service named `sage`, is ignored with a warning.

**Exit codes.** 0: success. 2: invalid arguments, or a failure; stderr has one line with the reason. With `-o json` that
line is JSON with `error`, `code` and, for writes, `outcome`. `lock` exits with the status of its command, with 124 if the
lock was not free in time, and with 125 if it was lost while the command ran. 1 depends on the command:

| command | exit code 1 |
|---|---|
| `put`, `incr`, `del` | the condition did not hold; nothing was changed |
| `touch` | the key has no value, or the condition did not hold |
| `txn` | the conditions did not hold; only `else` was executed |
| `batch` | an operation needed a value that does not exist; the others were executed |
| `get` | the key has no value |
| `scan` | there are no keys |
| `status` | a shard has no leader |
| `migrate --compare` | the two sides differ |
| `check`, `dump` | the data is corrupt |
| `member remove`, `member replace`, `member lead`, `ring remove` | there is no such member or shard |

## Flags

| command | argument | variable | default | meaning |
|---|---|---|---|---|
";

    #[test]
    fn every_flag_variable_and_exit_code_is_documented() {
        let mut command = Cli::command();
        command.build();
        let is_common =
            |arg: &Arg| arg.is_global_set() || ["help", "version"].contains(&arg.get_id().as_str());
        // Each row once, with all commands that have it.
        let mut rows: Vec<(String, Vec<String>)> = Vec::new();
        let mut add = |command: &str, arg| {
            let row = row(arg);
            match rows.iter_mut().find(|(same, _)| *same == row) {
                Some((_, commands)) => commands.push(command.to_owned()),
                None => rows.push((row, vec![command.to_owned()])),
            }
        };
        for arg in command.get_arguments().filter(|arg| is_common(arg)) {
            add(if arg.get_id() == "version" { "sage" } else { "all" }, arg);
        }
        for subcommand in command.get_subcommands().filter(|it| it.get_name() != "help") {
            let args = subcommand.get_arguments().filter(|arg| !is_common(arg));
            args.for_each(|arg| add(subcommand.get_name(), arg));
            for nested in subcommand.get_subcommands() {
                let args = nested.get_arguments().filter(|arg| !is_common(arg));
                let name = format!("{} {}", subcommand.get_name(), nested.get_name());
                args.for_each(|arg| add(&name, arg));
            }
        }
        let mut text = HEAD.to_owned();
        for (row, commands) in rows {
            writeln!(text, "| {} | {row} |", commands.join(", ")).expect("valid text");
        }
        expect_file!["../../docs/cli.md"].assert_eq(&text);
    }

    /// The table row of an argument.
    fn row(arg: &Arg) -> String {
        let code = |text: String| if text.is_empty() { text } else { format!("`{text}`") };
        let short = arg.get_short().map(|letter| format!("-{letter}, ")).unwrap_or_default();
        let variable = arg.get_env().map(|name| name.to_string_lossy().into_owned());
        let takes_value = arg.get_action().takes_values();
        let defaults = arg.get_default_values().iter().filter(|_| takes_value);
        let defaults: Vec<_> = defaults.map(|default| default.to_string_lossy()).collect();
        let help = arg.get_help().map(ToString::to_string).unwrap_or_default();
        let cells = [
            code(format!("{short}{arg}")),
            code(variable.unwrap_or_default()),
            code(defaults.join(",")),
            help,
        ];
        cells.map(|cell| cell.replace('|', "\\|").replace('\n', " ")).join(" | ")
    }
}
