//! What SageDB does differently on Linux and on macOS. Both modules have the same items.
//!
//! Linux is for production. macOS is for development, and has only been type-checked.
//!
//! Syncs need nothing here. A plain `fsync` of macOS leaves the data in the cache of the drive, but
//! `File::sync_data` and `File::sync_all` use `F_FULLFSYNC` there.

#[cfg(target_os = "linux")]
mod linux;
#[cfg(not(target_os = "linux"))]
mod macos;

use std::time::Duration;

use rustix::process::Pid;

#[cfg(target_os = "linux")]
pub use self::linux::*;
#[cfg(not(target_os = "linux"))]
pub use self::macos::*;

/// The processor time that a process has used.
#[derive(Clone, Copy, Debug)]
pub struct CpuTime {
    /// In its own code.
    pub user: Duration,
    /// In the kernel.
    pub system: Duration,
}

/// An entry of the process table.
#[derive(Clone, Copy, Debug)]
pub struct ProcessEntry {
    /// The process.
    pub pid: Pid,
    /// Its parent.
    pub parent: Pid,
}

fn parse_pid(text: &str) -> Option<Pid> {
    Pid::from_raw(text.trim().parse().ok()?)
}

fn parse_uuid(text: &str) -> Option<u128> {
    u128::from_str_radix(&text.trim().replace('-', ""), 16).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_system_reports_its_memory() {
        assert!(usable_memory().is_some_and(|bytes| bytes > 1 << 24));
    }

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: /proc")]
    fn the_system_reports_waiting_times() {
        assert!(run_queue_time().is_some());
    }
}
