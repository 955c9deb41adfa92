//! Delays the syncs of an ordinary server, through the library `stalled_disk.c` of the tests.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

const SOURCE: &str = "stalled_disk.c";
const LIBRARY: &str = "slow_sync.so";

/// Sets the sync time of each process through a file, which also holds over a restart.
#[derive(Clone, Debug)]
pub(crate) struct SyncDelays {
    directory: PathBuf,
}

impl SyncDelays {
    /// Compiles the library into `directory`.
    pub(crate) fn build(directory: &Path) -> Result<Self> {
        fs::write(directory.join(SOURCE), include_str!("../../../tests/redis/stalled_disk.c"))?;
        let mut compiler = Command::new("cc");
        compiler.args(["-shared", "-fPIC", "-o", LIBRARY, SOURCE]).current_dir(directory);
        let status = compiler.status().context("slow disks need a C compiler")?;
        ensure!(status.success(), "{SOURCE} can't be compiled");
        Ok(Self { directory: directory.into() })
    }

    /// Adds the library to the environment of a process, which may preload another one already.
    pub(crate) fn preload(&self, name: &str, environment: &mut Vec<(String, String)>) {
        let library = self.directory.join(LIBRARY).display().to_string();
        match environment.iter_mut().find(|(variable, _)| variable == "LD_PRELOAD") {
            Some((_, libraries)) => *libraries = format!("{libraries}:{library}"),
            None => environment.push(("LD_PRELOAD".into(), library)),
        }
        environment.push(("SYNC_DELAY_FILE".into(), self.file(name).display().to_string()));
    }

    /// Delays each sync of a process.
    pub(super) fn impose(&self, name: &str, delay: Duration) -> Result<()> {
        Ok(fs::write(self.file(name), delay.as_millis().to_string())?)
    }

    /// Blocks each sync of a process until a delay is [imposed](Self::impose) again.
    pub(super) fn hang(&self, name: &str) -> Result<()> {
        Ok(fs::write(self.file(name), "hang")?)
    }

    /// Ends the delay, and returns the number of syncs that it has hit.
    pub(super) fn lift(&self, name: &str) -> Result<usize> {
        let syncs = fs::read_to_string(self.file(name))?.matches(' ').count();
        fs::remove_file(self.file(name))?;
        Ok(syncs)
    }

    fn file(&self, name: &str) -> PathBuf {
        self.directory.join(format!("{name}.sync-delay"))
    }
}
