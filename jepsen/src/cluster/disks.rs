//! A file system for each process, so that a disk can be full while the machine's is not.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

/// The size of a disk that is not full. Only its files take memory.
const DISK_BYTES: u64 = 4 << 30;
/// Shrinking fails if the files have grown meanwhile, and is tried this often.
const SHRINK_ATTEMPTS: usize = 20;

/// A mounted tmpfs. Dropping it deletes its files.
#[derive(Debug)]
pub(crate) struct Disk(PathBuf);

impl Disk {
    /// Mounts an empty disk. Fails if the user may not mount file systems.
    pub(super) fn mount(at: PathBuf) -> Result<Self> {
        std::fs::create_dir_all(&at)?;
        mount(&["-t", "tmpfs", "-o", &format!("size={DISK_BYTES}"), "tmpfs"], &at)?;
        Ok(Self(at))
    }

    /// The data directory on the disk.
    pub(super) fn data(&self) -> PathBuf {
        self.0.join("data")
    }

    /// Shrinks the disk until only this many bytes are free.
    pub(crate) fn fill(&self, free_bytes: u64) -> Result<()> {
        let shrink = || {
            let stats = rustix::fs::statvfs(&self.0)?;
            // A size of 0 would mean no limit.
            self.resize((stats.f_blocks - stats.f_bfree).max(1) * stats.f_frsize + free_bytes)
        };
        if (1..SHRINK_ATTEMPTS).any(|_| shrink().is_ok()) { Ok(()) } else { shrink() }
    }

    /// Restores its size.
    pub(crate) fn free(&self) -> Result<()> {
        self.resize(DISK_BYTES)
    }

    fn resize(&self, bytes: u64) -> Result<()> {
        // The current options may name a user that this namespace doesn't have.
        mount(&["--options-mode", "ignore", "-o", &format!("remount,size={bytes}")], &self.0)
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        Command::new("umount").arg("--lazy").arg(&self.0).output().ok();
    }
}

fn mount(args: &[&str], at: &Path) -> Result<()> {
    let output = Command::new("mount").args(args).arg(at).output().context("mount")?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(())
}
