//! Linux. Most figures come from `/proc`, and are `None` if it is not mounted.

mod memory;

use std::fs::{self, File};
use std::io::{self, Read};
use std::time::Duration;

use rustix::event::PollFlags;
use rustix::fs::{Advice, FallocateFlags, fadvise, fallocate};
use rustix::io::{Errno, retry_on_intr};
use rustix::process::{Resource, getpid, getrlimit, nice, set_child_subreaper};
use rustix::time::ClockId;

pub use self::memory::usable_memory;
use crate::{CpuTime, ProcessEntry, parse_pid, parse_uuid};

/// A clock that can't be set. Unlike `CLOCK_MONOTONIC`, it continues while the machine sleeps.
pub const STEADY_CLOCK: ClockId = ClockId::Boottime;

/// The event of `poll` for a peer that has closed its end, even behind unread input.
pub const PEER_CLOSED: PollFlags = PollFlags::RDHUP;

/// Whether `shutdown` makes a listener refuse connections until the next `listen`.
pub const CAN_PAUSE_LISTENER: bool = true;

/// The priority of background threads, from -20 (highest) to 19.
const BACKGROUND_NICENESS: i32 = 10;

/// The identity of the current boot.
pub fn boot_id() -> Option<u128> {
    parse_uuid(&fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?)
}

/// Reserves disk space for the first `bytes` of a file, and extends a shorter file.
///
/// # Errors
/// [`io::ErrorKind::Unsupported`] if the file system can't preallocate.
pub fn preallocate(file: &File, bytes: u64) -> io::Result<()> {
    match retry_on_intr(|| fallocate(file, FallocateFlags::empty(), 0, bytes)) {
        Err(Errno::OPNOTSUPP | Errno::NOSYS) => Err(io::ErrorKind::Unsupported.into()),
        result => result.map_err(io::Error::from),
    }
}

/// Evicts the clean pages of a file from the page cache, so that the next read reaches the disk.
pub fn forget_cached(file: &File) -> io::Result<()> {
    fadvise(file, 0, None, Advice::DontNeed).map_err(io::Error::from)
}

/// The number of open files and sockets of this process.
pub fn open_files() -> Option<u64> {
    Some(fs::read_dir("/proc/self/fd").ok()?.count() as u64)
}

/// How far this process may raise its limit of open files. `None` means no limit.
pub fn open_files_max() -> Option<u64> {
    getrlimit(Resource::Nofile).maximum
}

/// The sorted inodes of the TCP sockets whose peers owe the answer to a keep-alive probe or to a
/// retransmission. This blocks while the kernel lists all sockets.
///
/// `TCP_INFO` has the same counters, but no safe binding. The columns are described in Linux's
/// `Documentation/networking/proc_net_tcp.rst`.
pub fn silent_sockets() -> Vec<u64> {
    let silent = |line: &str| {
        let mut columns = line.split_whitespace();
        let retransmissions = u32::from_str_radix(columns.nth(6)?, 16).ok()?;
        let unanswered_probes: u32 = columns.nth(1)?.parse().ok()?;
        let inode: u64 = columns.next()?.parse().ok()?;
        (retransmissions > 0 || unanswered_probes > 0).then_some(inode)
    };

    let mut inodes = Vec::new();
    for table in ["/proc/self/net/tcp", "/proc/self/net/tcp6"] {
        inodes.extend(fs::read_to_string(table).unwrap_or_default().lines().filter_map(silent));
    }
    inodes.sort_unstable();
    inodes
}

/// Lowers the priority of the calling thread.
pub fn lower_thread_priority() -> io::Result<()> {
    nice(BACKGROUND_NICENESS)?;
    Ok(())
}

/// How long the calling thread has waited for a processor in its life: the second figure of
/// `schedstat` (Documentation/scheduler/sched-stats).
pub fn run_queue_time() -> Option<Duration> {
    let mut text = String::new();
    File::open("/proc/thread-self/schedstat").ok()?.take(256).read_to_string(&mut text).ok()?;
    let ns = text.split_ascii_whitespace().nth(1)?.parse().ok()?;
    Some(Duration::from_nanos(ns))
}

/// The processor time of this process. Linux counts hundredths of a second (`proc_pid_stat(5)`).
pub fn cpu_time() -> Option<CpuTime> {
    let stat = fs::read_to_string("/proc/self/stat").ok()?;
    let mut ticks = stat.rsplit(')').next()?.split_whitespace().skip(11);
    let mut next_time = || Some(Duration::from_millis(ticks.next()?.parse::<u64>().ok()? * 10));
    Some(CpuTime { user: next_time()?, system: next_time()? })
}

/// Whether this process ignores the signal with this number. A handler hides that.
pub fn ignores_signal(number: i32) -> bool {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let ignored = ignored.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
    ignored.is_some_and(|mask| mask >> (number - 1) & 1 == 1)
}

/// Makes this process the parent of its orphaned descendants, which it must then reap.
pub fn adopt_orphans() -> io::Result<()> {
    set_child_subreaper(Some(getpid())).map_err(io::Error::from)
}

/// All processes that have a parent.
pub fn processes() -> Vec<ProcessEntry> {
    // The ids in the `/proc` of another PID namespace would name the wrong processes.
    if process_status("Pid:") != Some(std::process::id().into()) {
        return Vec::new();
    }

    let read = |entry: fs::DirEntry| {
        let pid = parse_pid(entry.file_name().to_str()?)?;
        // The name of the program comes first, in parentheses, and may contain any bytes.
        let stat = fs::read(entry.path().join("stat")).ok()?;
        let stat = String::from_utf8_lossy(&stat);
        let parent = parse_pid(stat.rsplit(')').next()?.split_whitespace().nth(1)?)?;
        Some(ProcessEntry { pid, parent })
    };
    fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(read).collect()
}

/// The resident memory of this process without mapped files, in bytes.
pub fn anonymous_memory() -> Option<u64> {
    process_status("RssAnon:").or_else(resident_memory)
}

/// The resident memory of this process, in bytes.
pub fn resident_memory() -> Option<u64> {
    process_status("VmRSS:")
}

/// The virtual memory of this process, in bytes.
pub fn virtual_memory() -> Option<u64> {
    process_status("VmSize:")
}

/// The number of threads of this process.
pub fn thread_count() -> Option<u64> {
    process_status("Threads:")
}

/// A field of `/proc/self/status`. Sizes are in bytes.
fn process_status(field: &str) -> Option<u64> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let value = status.lines().find_map(|line| line.strip_prefix(field))?;
    let (number, unit) = value.strip_suffix("kB").map_or((value, 1), |kib| (kib, 1024));
    number.trim().parse::<u64>().ok().map(|number| number * unit)
}
