//! macOS. The module for Linux says what each item is for.
//!
//! There is no `/proc`, and the calls that replace it have no safe binding in `rustix`. So values
//! that a server needs only at its start come from `sysctl(8)`, and most statistics are unknown.

use std::fs::{self, File};
use std::io;
use std::process::Command;
use std::time::Duration;

use rustix::event::PollFlags;
use rustix::process::{Resource, getrlimit};
use rustix::time::ClockId;

use crate::{CpuTime, ProcessEntry, parse_pid, parse_uuid};

/// On macOS, this clock continues while the machine sleeps (`clock_gettime(3)`).
pub const STEADY_CLOCK: ClockId = ClockId::Monotonic;

/// macOS reports a hangup as soon as the peer has closed its end.
pub const PEER_CLOSED: PollFlags = PollFlags::HUP;

/// `shutdown` fails for a socket that is not connected.
pub const CAN_PAUSE_LISTENER: bool = false;

/// The limit of open files that `setrlimit(2)` recommends.
const OPEN_MAX: u64 = 10_240;

/// The memory of the machine, in bytes.
pub fn usable_memory() -> Option<u64> {
    sysctl("hw.memsize")?.parse().ok()
}

/// The identity of the current boot.
pub fn boot_id() -> Option<u128> {
    parse_uuid(&sysctl("kern.bootsessionuuid")?)
}

/// Unsupported. The emulation of `fallocate` in `rustix` would truncate a longer file.
pub fn preallocate(_file: &File, _bytes: u64) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Does nothing, so a scrub may check the page cache instead of the disk.
pub fn forget_cached(_file: &File) -> io::Result<()> {
    Ok(())
}

/// The number of open files and sockets of this process.
pub fn open_files() -> Option<u64> {
    Some(fs::read_dir("/dev/fd").ok()?.count() as u64)
}

/// The hard limit is usually infinite, but the kernel has another one. Asking for more can fail,
/// which would leave the process with the default of 256 files.
pub fn open_files_max() -> Option<u64> {
    let kernel_limit = sysctl("kern.maxfilesperproc").and_then(|files| files.parse().ok());
    let hard_limit = getrlimit(Resource::Nofile).maximum.unwrap_or(u64::MAX);
    Some(hard_limit.min(kernel_limit.unwrap_or(OPEN_MAX)))
}

/// Unknown, so a client counts as reachable until its connection ends.
pub fn silent_sockets() -> Vec<u64> {
    Vec::new()
}

/// Does nothing, because `nice` would affect the whole process.
pub fn lower_thread_priority() -> io::Result<()> {
    Ok(())
}

/// Unknown, so the CPU never counts as saturated.
pub fn run_queue_time() -> Option<Duration> {
    None
}

/// Unknown.
pub fn cpu_time() -> Option<CpuTime> {
    None
}

/// A child inherits ignored signals, so it survives a fatal one only if this process ignores it.
pub fn ignores_signal(number: i32) -> bool {
    let child = Command::new("/bin/sh").args(["-c", &format!("kill -{number} $$")]).output();
    child.is_ok_and(|child| child.status.success())
}

/// Does nothing, because `launchd` adopts all orphans.
pub fn adopt_orphans() -> io::Result<()> {
    Ok(())
}

/// All processes that have a parent, according to `ps(1)`.
pub fn processes() -> Vec<ProcessEntry> {
    let parse = |line: &str| {
        let (pid, parent) = line.trim().split_once(' ')?;
        Some(ProcessEntry { pid: parse_pid(pid)?, parent: parse_pid(parent)? })
    };
    let output = Command::new("/bin/ps").args(["-A", "-o", "pid=", "-o", "ppid="]).output();
    let table = output.map(|output| output.stdout).unwrap_or_default();
    String::from_utf8_lossy(&table).lines().filter_map(parse).collect()
}

/// Unknown, so the memory limit counts allocated bytes, but not fragmentation.
pub fn anonymous_memory() -> Option<u64> {
    None
}

/// Unknown.
pub fn resident_memory() -> Option<u64> {
    None
}

/// Unknown.
pub fn virtual_memory() -> Option<u64> {
    None
}

/// Unknown.
pub fn thread_count() -> Option<u64> {
    None
}

/// The value of a variable of the kernel.
fn sysctl(name: &str) -> Option<String> {
    let output = Command::new("/usr/sbin/sysctl").args(["-n", name]).output().ok()?;
    if !output.status.success() {
        return None;
    }
    Some(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
