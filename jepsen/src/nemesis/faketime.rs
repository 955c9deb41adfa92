//! Clocks that can be set for each process, through libfaketime, which intercepts a process's calls
//! for the time.
//!
//! Half of the processes have a wall clock that can jump while they run. The other half must
//! restart, and then all their clocks run at another rate, including the monotonic one. A monotonic
//! clock never jumps.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

/// The directories in which distributions install the library.
const DIRECTORIES: [&str; 4] =
    ["/usr/lib/x86_64-linux-gnu", "/usr/lib/aarch64-linux-gnu", "/usr/lib64", "/usr/lib"];
pub(super) const CORRECT: &str = "+0";

/// Sets the clock of each process through a file.
#[derive(Clone, Debug)]
pub(crate) struct Clocks {
    library: PathBuf,
    directory: PathBuf,
}

impl Clocks {
    /// `None` if the library is not installed.
    pub(crate) fn find(directory: &Path) -> Option<Self> {
        let library = |directory| Path::new(directory).join("faketime/libfaketimeMT.so.1");
        let library = DIRECTORIES.into_iter().map(library).find(|library| library.is_file())?;
        Some(Self { library, directory: directory.into() })
    }

    /// The variables with which a process uses its clock file.
    pub(crate) fn environment(&self, at: usize, name: &str) -> Result<Vec<(String, String)>> {
        self.set(name, CORRECT)?;
        let library = self.library.display();
        let file = self.file(name);
        let mut environment = vec![
            ("LD_PRELOAD".to_string(), library.to_string()),
            ("FAKETIME_TIMESTAMP_FILE".to_string(), file.display().to_string()),
            // Seconds between two reads of the file.
            ("FAKETIME_CACHE_DURATION".to_string(), "1".to_string()),
        ];
        if jumps(at) {
            environment.push(("FAKETIME_DONT_FAKE_MONOTONIC".to_string(), "1".to_string()));
        }
        Ok(environment)
    }

    fn file(&self, name: &str) -> PathBuf {
        self.directory.join(format!("{name}.clock"))
    }

    /// Sets a clock; `+5` is five seconds ahead, `+0 x1.1` runs a tenth too fast.
    pub(super) fn set(&self, name: &str, clock: &str) -> Result<()> {
        fs::write(self.file(name), clock).context("a clock can't be set")
    }
}

/// Whether the wall clock of this process jumps; otherwise all its clocks run at another rate.
pub(super) fn jumps(process: usize) -> bool {
    process.is_multiple_of(2)
}
