//! The options of one run.

use std::path::PathBuf;

use clap::Parser;

use crate::model::setup::Setup;

#[derive(Clone, Debug, Parser)]
pub(crate) struct Options {
    #[command(flatten)]
    pub(crate) setup: Setup,
    /// Ends the attack at the first anomaly.
    #[arg(long)]
    pub(crate) fail_fast: bool,
    /// The server to test; by default the `sage` beside the harness.
    #[arg(long, value_name = "PATH")]
    pub(crate) sage: Option<PathBuf>,
    /// The release that `--nemesis upgrade` starts from. Without it, the server is upgraded to a
    /// `sage` that simulates the next version of the protocol.
    #[arg(long, value_name = "PATH")]
    pub(crate) old_sage: Option<PathBuf>,
    /// Gets a directory for each run, with its history, results, report and logs.
    #[arg(long, value_name = "DIR", default_value = "jepsen-runs")]
    pub(crate) out: PathBuf,
    /// Keeps the servers' data directories even after a valid run.
    #[arg(long)]
    pub(crate) keep: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_printed_command_repeats_the_run() {
        let default = "test";
        let other = "test --workload stale --nemesis kill,mix --target leader --groups 1 --coordinators 2 \
                     --duration 1500ms --deadline 10s --seed 7 --bug flip-bit --bug-on -r1";
        for line in
            [default, other, "test --bug own-clock", "test --workload bank --redis multi,script"]
        {
            let setup = Options::parse_from(line.split_whitespace()).setup;
            let command = setup.command_line();
            let (_, arguments) = command.split_once(" -- ").expect("arguments of the harness");
            assert_eq!(Options::parse_from(arguments.split(' ')).setup, setup, "{command}");
        }
    }
}
