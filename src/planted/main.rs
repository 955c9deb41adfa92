//! The `sage` with injectable bugs: the same program, built with the feature `planted-bugs`. It has
//! its own name so that it is not mistaken for the real one.

use std::process::ExitCode;

fn main() -> ExitCode {
    sagedb::cli::run()
}
