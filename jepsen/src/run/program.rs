//! Finds the program to test.
//!
//! `cargo run` has built the harness but not the server. So under cargo the server is built first,
//! with the same profile: a run never tests an old one.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};

/// The server as users run it.
pub(crate) const SAGE: &str = "sage";
/// The server with bugs that can be switched on.
pub(crate) const SAGE_PLANTED: &str = "sage-planted";

/// The program at `path`, or the one of this name beside the harness.
pub(crate) fn find(path: Option<&Path>, name: &str) -> Result<PathBuf> {
    if let Some(path) = path {
        return path.canonicalize().with_context(|| path.display().to_string());
    }

    let harness = std::env::current_exe().context("the harness does not find itself")?;
    let directory = harness.parent().context("the harness is in no directory")?;
    if let (Some(cargo), Some(package)) =
        (std::env::var_os("CARGO"), std::env::var_os("CARGO_MANIFEST_DIR"))
    {
        build(Path::new(&cargo), Path::new(&package), directory, name)?;
    }

    let program = directory.join(name);
    if !program.is_file() {
        let program = program.display();
        bail!("{program} does not exist; run cargo build --release, or name a server with --sage");
    }
    Ok(program)
}

fn build(cargo: &Path, package: &Path, directory: &Path, name: &str) -> Result<()> {
    let target = directory.parent().context("the harness is in no target directory")?;
    let mut command = Command::new(cargo);
    command.args(["build", "--package", "sagedb", "--bin", name]);

    // `cargo run` has set these. The build script of `ring` depends on them, so cargo would build
    // the server again, and once more for the next command in a shell.
    for (variable, _) in std::env::vars_os() {
        let starts_with = |prefix| variable.to_string_lossy().starts_with(prefix);
        if starts_with("CARGO_MANIFEST_") || starts_with("CARGO_PKG_") {
            command.env_remove(variable);
        }
    }

    if name != SAGE {
        command.args(["--features", "planted-bugs"]);
    }
    command.arg("--manifest-path").arg(package.join("../Cargo.toml"));
    command.arg("--target-dir").arg(target);
    if directory.file_name().is_some_and(|profile| profile != "debug") {
        command.arg("--profile").args(directory.file_name());
    }

    ensure!(command.status().context("cargo can't be started")?.success(), "{name} can't be built");
    Ok(())
}
