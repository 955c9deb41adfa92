//! Arranges the help texts that clap generates.

use clap::{Arg, Command};

/// The commands, as `sage --help` lists them.
const SECTIONS: [(&str, &str); 6] = [
    ("Run a server", "dev node redis-server shard coordinator"),
    ("Read and write keys", "get put del touch incr txn batch scan count watch lock"),
    ("Move and protect data", "import migrate backup restore archive"),
    ("Operate a cluster", "status config user cert member ring cluster route bench"),
    ("Inspect a stopped replica", "check dump repair"),
    ("Set up a shell", "completions man"),
];

/// The flags that `-h` shows for a server, if it has them.
const EVERYDAY_FLAGS: &str = "join replicas nodes shards vnodes id quorum port listen advertise \
    data max-memory archive requirepass users tls-ca tls-cert tls-key peer-secret-file insecure";

/// The list of commands. clap has no sections for them.
pub fn overview(all: &Command) -> String {
    let line = |name| Some(format!("  {name:12} {}\n", all.find_subcommand(name)?.get_about()?));
    let section = |(title, names): (&str, &'static str)| {
        format!("{title}:\n{}", names.split(' ').filter_map(line).collect::<String>())
    };
    SECTIONS.map(section).join("\n")
}

/// Shortens the help of a server to about one screen: its everyday flags, and its first example.
pub(crate) fn shorten(server: Command) -> Command {
    let examples = server.get_after_help().map(ToString::to_string).unwrap_or_default();
    let first = examples.split("\nExample").next().unwrap_or_default();
    let name = server.get_name();
    let footer = format!("{first}\n\n`sage {name} --help` shows all flags and their variables.");

    server.after_help(footer).mut_args(shorten_flag)
}

/// Hides a flag, or keeps only the first sentence of its help.
fn shorten_flag(flag: Arg) -> Arg {
    let is_everyday = EVERYDAY_FLAGS.split(' ').any(|name| flag.get_long() == Some(name));
    let help = flag.get_help().map(ToString::to_string).unwrap_or_default();
    let summary = help.split(". ").next().unwrap_or_default().to_owned();

    flag.help(summary).hide_env(true).hide_short_help(!is_everyday)
}
