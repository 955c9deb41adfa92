//! A simulated machine that runs a real replica or coordinator on a simulated disk, clock and
//! network.
//!
//! Each process has its own tokio runtime with one thread and paused time, and runs only during
//! [`SimNode::step`]. So its clock can have any speed, the process can be paused, and killing it
//! ends all of its tasks at once. [`Media`] keeps the content of the disk: after the end of a
//! process everything that it wrote, and after a loss of power everything that was synced and any
//! part of the rest.

use std::io::ErrorKind;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use sagedb_protocol::log::Entry;
use sagedb_rpc::Dialer;
use sagedb_types::clock::Clock;
use sagedb_types::deadline::Deadline;
use sagedb_types::host::{self, Host};
use sagedb_types::ring::partitioner::Partitioner;
use sagedb_types::ring::topology::Topology;
use tokio_util::sync::CancellationToken;

use crate::coordinator::CoordinatorOptions;
use crate::raft::{Inspection, Replica, ReplicaEnv, ReplicaFiles, ReplicaOptions, Siblings};
use crate::sim::config::SimConfig;
use crate::sim::machine::{Machine, SteppedRuntime, Wall};
use crate::sim::net::{self, HostAddr, Net};
use crate::sim::process::backpressure::SlowWork;
use crate::sim::process::{self, Handles, Outside, ProcessExit};
use crate::store::datadir::meta::Meta;
use crate::store::disk::media::{CrashLoss, Media};
use crate::store::disk::simulated::Simulated;
use crate::store::disk::{Disk, OpenMode};
use crate::store::load_meter::LoadMeter;

/// The data directory of a replica.
const DATA: &str = "/data";
/// Small, so that a log has several segments.
const SEGMENT_BYTES: u64 = 32 * 1024;
/// Small, so that replicas take and send snapshots.
const SNAPSHOT_LOG_BYTES: u64 = 12 * 1024;
const KEEP_LOG_ENTRIES: u64 = 40;

/// The role of a machine.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(in crate::sim) enum NodeRole {
    /// A replica of the group with this number, and the URLs of the other replicas.
    Replica { group: usize, peers: Vec<String> },
    /// A coordinator, and the URLs that it gets on its command line.
    Coordinator { shards: Vec<String>, partitioner: Partitioner },
}

/// A running or paused process.
struct Process {
    steps: SteppedRuntime,
    disk: Simulated,
    off: Arc<AtomicBool>,
    handles: Arc<Mutex<Handles>>,
    stop: CancellationToken,
    paused: Option<f64>,
    /// Whether the steady clock of its machine stands still during the pause.
    is_frozen: bool,
    /// Whether its disk has had a limit at any time.
    had_disk_limit: bool,
}

/// How a process ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::sim) enum CrashKind {
    /// The process is killed. All of its writes remain.
    Killed,
    /// The machine loses its power.
    PowerLoss(CrashLoss),
}

/// A machine and its process.
pub(in crate::sim) struct SimNode {
    pub(in crate::sim) addr: HostAddr,
    /// The number of its current process.
    pub(in crate::sim) incarnation: u64,
    pub(in crate::sim) slow_work: Arc<Mutex<SlowWork>>,
    role: NodeRole,
    config: SimConfig,
    /// The memory that its process uses besides keys and values, in bytes; `None` if no memory
    /// counts against the limit any more.
    overhead: Option<u64>,
    /// The space for its files, in bytes.
    disk_bytes: Option<usize>,
    net: Net,
    machine: Rc<Machine>,
    wall: Arc<Wall>,
    /// The speed of its clock.
    rate: f64,
    media: Media,
    meta: Meta,
    /// The file that records how much of the log is synced, as it was when the process started.
    mark: Vec<u8>,
    /// Whether the disk has been corrupted since a replica last opened it.
    corrupt: bool,
    process: Option<Process>,
}

impl SimNode {
    /// A machine with an empty disk and no process.
    pub(in crate::sim) fn new(
        net: &Net,
        addr: HostAddr,
        role: NodeRole,
        config: SimConfig,
        seed: u64,
    ) -> Self {
        let machine = Machine::new(seed);
        machine.steps_max.set(config.steps_max);
        machine.knobs.set(config.knobs);

        Self {
            addr,
            incarnation: 0,
            slow_work: Arc::default(),
            role,
            config,
            overhead: Some(0),
            disk_bytes: config.disk_bytes,
            net: net.clone(),
            machine,
            wall: Arc::default(),
            rate: 1.0,
            media: empty_disk(),
            meta: Meta::in_memory(),
            mark: Vec::new(),
            corrupt: false,
            process: None,
        }
    }

    /// The number of the replica's group; `None` for a coordinator.
    pub(in crate::sim) fn group(&self) -> Option<usize> {
        match &self.role {
            NodeRole::Replica { group, .. } => Some(*group),
            NodeRole::Coordinator { .. } => None,
        }
    }

    /// Whether the machine has a process, which may be paused.
    pub(in crate::sim) fn is_up(&self) -> bool {
        self.process.is_some()
    }

    /// Whether its process would report that it is ready, and was not asked to stop.
    pub(in crate::sim) fn is_ready(&self) -> bool {
        let Some(process) = &self.process else { return false };
        let has_started = match self.role {
            NodeRole::Replica { .. } => {
                let replica = process.handles.lock().replica.clone();
                replica
                    .is_some_and(|replica| process.steps.enter(|| replica.incomplete()).is_none())
            }
            NodeRole::Coordinator { .. } => self.topology(|_| ()).is_some(),
        };
        has_started && !process.stop.is_cancelled()
    }

    /// Whether its process is paused.
    pub(in crate::sim) fn is_paused(&self) -> bool {
        self.process.as_ref().is_some_and(|process| process.paused.is_some())
    }

    /// Starts a process with the current content of the disk.
    pub(in crate::sim) fn start(&mut self) {
        self.wall.power_on();
        let disk = Simulated::on(&self.media);
        disk.limit(self.disk_bytes);
        let off = disk.power();
        self.incarnation += 1;
        self.net.listen(self.addr, Arc::clone(&off));
        self.mark = mark(&disk);

        let handles = Arc::<Mutex<Handles>>::default();
        let stop = CancellationToken::new();
        let outside = Outside {
            net: self.net.clone(),
            addr: self.addr,
            handles: Arc::clone(&handles),
            slow_work: Arc::clone(&self.slow_work),
            stop: stop.clone(),
        };
        let connect = Arc::new(net::From { net: self.net.clone(), addr: self.addr });
        let dialer = Dialer::over(connect, None);

        let steps = SteppedRuntime::new(&self.machine);
        match self.role.clone() {
            NodeRole::Replica { group, peers } => {
                let environment = ReplicaEnv {
                    clock: Arc::clone(&self.wall) as Arc<dyn Clock>,
                    dialer,
                    files: ReplicaFiles {
                        disk: Arc::new(disk.clone()),
                        meta: Some(self.meta.clone()),
                        segment_bytes: SEGMENT_BYTES,
                        meter: LoadMeter::default(),
                    },
                    siblings: Siblings::default(),
                };
                let options = options(self.addr, group, peers, &self.config);
                steps.spawn(process::shard(options, environment, outside));
            }
            NodeRole::Coordinator { shards, partitioner } => {
                let options = CoordinatorOptions {
                    shards,
                    partitioner: Some(partitioner),
                    zone: None,
                    joining: Vec::new(),
                    into: None,
                    only_joins: false,
                    max_memory: None,
                };
                let max_memory = self.config.coordinator_memory;
                steps.spawn(process::coordinator(options, max_memory, dialer, outside));
            }
        }

        let had_disk_limit = self.disk_bytes.is_some();
        self.process = Some(Process {
            steps,
            disk,
            off,
            handles,
            stop,
            paused: None,
            is_frozen: false,
            had_disk_limit,
        });
    }

    /// Advances the machine by one millisecond. Returns how the process ended, if it did.
    pub(in crate::sim) fn step(&mut self) -> Option<ProcessExit> {
        let is_frozen = self.process.as_ref().is_some_and(|process| process.is_frozen);
        let rate = if is_frozen { 0.0 } else { self.rate };
        self.wall.advance(rate);
        let process = self.process.as_mut()?;
        if let Some(paused) = &mut process.paused {
            *paused += rate;
            return None;
        }

        process.steps.step(self.rate);
        for step in process.disk.take_steps() {
            self.media.take(&step);
        }
        if process.off.load(Ordering::SeqCst) {
            return Some(ProcessExit::NoPower);
        }

        let handles = process.handles.lock();
        self.corrupt &= handles.replica.is_none();
        let map = handles.replica.as_ref().map_or(0, Replica::map_memory);
        let retained = self.slow_work.lock().retained_bytes;
        self.machine.memory.set(self.overhead.map_or(0, |overhead| map + overhead + retained));

        match handles.ended.clone()? {
            ProcessExit::ByItself(reason)
                if process.had_disk_limit
                    && reason.contains(&ErrorKind::StorageFull.to_string()) =>
            {
                Some(ProcessExit::DiskFull)
            }
            ended => Some(ended),
        }
    }

    /// Ends the process.
    pub(in crate::sim) fn end(&mut self, end: CrashKind) {
        let Some(process) = self.process.take() else { return };
        self.net.end(self.addr, matches!(end, CrashKind::PowerLoss(_)));

        let _entered = host::enter(Rc::clone(&self.machine) as Rc<dyn Host>);
        // Writes during the drop don't count.
        process.off.store(true, Ordering::SeqCst);
        drop(process);
        self.machine.locals.clear();
        self.slow_work.lock().retained_bytes = 0;

        if let CrashKind::PowerLoss(loss) = end {
            self.wall.power_off();
            // Corruption can be distinguished from a crash only by the file that records how much
            // of the log is synced, and that file itself is not synced. So the two faults are not
            // combined.
            let loss = if self.corrupt { CrashLoss::Nothing } else { loss };
            self.media = self.media.after_crash(loss);
        }
    }

    /// Makes the machine lose its power after `steps` further steps of its disk.
    pub(in crate::sim) fn end_after(&self, steps: usize) {
        if let Some(process) = &self.process {
            process.disk.end_after(steps);
        }
    }

    /// Undoes [`SimNode::end_after`].
    pub(in crate::sim) fn cancel_power_loss(&self) {
        self.end_after(usize::MAX / 2);
    }

    /// Replaces the disk by an empty one.
    pub(in crate::sim) fn wipe(&mut self) {
        assert!(self.process.is_none(), "the machine has no process");
        self.media = empty_disk();
        self.meta = Meta::in_memory();
        self.corrupt = false;
    }

    /// Flips a bit of a file, or cuts off its end. `draw` returns a random number below its
    /// argument. Does nothing if the corruption could look like a crash, because the process has
    /// not yet recorded how much of its log is synced.
    pub(in crate::sim) fn corrupt(&mut self, mut draw: impl FnMut(usize) -> usize) {
        assert!(self.process.is_none(), "the machine has no process");

        let files = self.media.contents();
        let used = |bytes: &[u8]| bytes.iter().rposition(|byte| *byte != 0).map_or(0, |at| at + 1);
        // Without its record of the group's time, a replica would use its clock, which may be
        // wrong.
        let files = files.iter().filter(|(path, _)| !path.ends_with("TIME"));
        let files = files.map(|(path, bytes)| (path, used(bytes)));
        let files: Vec<_> = files.filter(|(_, used)| *used > 0).collect();
        if files.is_empty() || mark(&Simulated::on(&self.media)) == self.mark {
            return;
        }

        let (path, used) = files[draw(files.len())];
        let at = draw(used);
        let cut = draw(3) == 0;
        let what = if cut { "cut" } else { "flipped" };
        let name = path.display();
        self.net.record(format_args!("{name} of {} is {what} at {at} of {used}", self.addr));

        if cut {
            self.media.cut(path, at);
        } else {
            self.media.flip(path, at);
        }
        self.corrupt = true;
    }

    /// Requests a graceful shutdown of the process.
    pub(in crate::sim) fn stop(&self) {
        if let Some(process) = &self.process {
            process.stop.cancel();
        }
    }

    /// Pauses the process.
    pub(in crate::sim) fn pause(&mut self) {
        if let Some(process) = &mut self.process {
            process.paused.get_or_insert(0.0);
        }
    }

    /// Stops the clock of a paused process, as a hypervisor can. That breaks a lease, so a
    /// replica with `--lease-reads` keeps its clock.
    pub(in crate::sim) fn freeze(&mut self) {
        if let Some(process) = &mut self.process {
            process.is_frozen =
                process.paused.is_some() && !self.config.leases.are_used_at(self.addr);
        }
    }

    /// Continues the process. Its clock has advanced meanwhile, unless it was frozen.
    pub(in crate::sim) fn resume(&mut self) {
        if let Some(process) = &mut self.process
            && let Some(paused) = process.paused.take()
        {
            process.is_frozen = false;
            process.steps.skip(paused);
        }
    }

    /// Sets how long each write to the log takes without a fault.
    pub(in crate::sim) fn set_sync_time(&self, time: Duration) {
        self.machine.sync_time.set(time);
    }

    /// Makes each write to the log take up to `lag` longer.
    pub(in crate::sim) fn slow_disk(&self, lag: Duration) {
        self.machine.slow_disk(lag);
    }

    /// Lets buffers take this percentage of the memory limit.
    pub(in crate::sim) fn fill_memory(&mut self, percent: u64) {
        self.overhead = self.config.max_memory.map(|max| max * percent / 100);
    }

    /// Lets another program fill the disk, except for this percentage of the reserve. With `None`,
    /// that program deletes its files.
    pub(in crate::sim) fn fill_disk(&mut self, free_percent: Option<usize>) {
        let free = free_percent.map(|percent| self.config.min_free_disk * percent / 100);
        let filled = free.map(|free| Simulated::on(&self.media).used() + free);
        self.limit_disk(self.config.disk_bytes.map(|bytes| filled.unwrap_or(bytes).min(bytes)));
    }

    /// Gives the machine enough memory, disk space and CPU time for every request.
    pub(in crate::sim) fn lift_limits(&mut self) {
        self.overhead = None;
        self.machine.steps_max.set(None);
        self.limit_disk(None);
    }

    fn limit_disk(&mut self, bytes: Option<usize>) {
        self.disk_bytes = bytes;
        if let Some(process) = &self.process {
            process.disk.limit(bytes);
        }
    }

    /// Ends a pause that timers have not counted, as after a suspend of the machine.
    pub(in crate::sim) fn wake(&mut self) {
        if let Some(process) = &mut self.process {
            process.paused = None;
            process.is_frozen = false;
        }
    }

    /// Makes the replica transfer its leadership, and keep running.
    pub(in crate::sim) fn hand_over(&self) {
        if let Some(process) = &self.process
            && let Some(replica) = process.handles.lock().replica.clone()
        {
            process.steps.spawn(async move { replica.transfer_leadership().await });
        }
    }

    /// Asks the replica to step its group's time, as an operator's command does.
    pub(in crate::sim) fn step_time(&self) {
        if let Some(process) = &self.process
            && let Some(replica) = process.handles.lock().replica.clone()
        {
            process.steps.spawn(async move {
                replica.step_time(Deadline::after(Duration::from_secs(2))).await.ok();
            });
        }
    }

    /// Sets the speed of the clock, and the wall clock.
    pub(in crate::sim) fn skew(&mut self, rate: f64, wall_ms: i64) {
        self.rate = rate;
        self.step_clock(wall_ms);
    }

    /// Sets the wall clock to `ahead_ms` milliseconds ahead of the right time.
    pub(in crate::sim) fn step_clock(&self, ahead_ms: i64) {
        self.wall.skew(ahead_ms);
    }

    /// Whether its clocks have always been right.
    pub(in crate::sim) fn has_right_clocks(&self) -> bool {
        !self.wall.was_wrong.load(Ordering::SeqCst)
    }

    /// The state of its replica, once it is open. `before` is the previous state.
    pub(in crate::sim) fn inspect(&self, before: Option<&Inspection>) -> Option<Inspection> {
        let process = self.process.as_ref()?;
        let handles = process.handles.lock();
        handles.replica.as_ref().map(|replica| replica.inspect(before))
    }

    /// The entries of its log from `index` on.
    pub(in crate::sim) fn entries_from(&self, index: u64) -> Vec<Entry> {
        let entries = |process: &Process| {
            let handles = process.handles.lock();
            handles.replica.as_ref().map(|replica| replica.entries_from(index))
        };
        self.process.as_ref().and_then(entries).unwrap_or_default()
    }

    /// Calls `look` with the topology of its coordinator, once it has one.
    pub(in crate::sim) fn topology<T>(&self, look: impl FnOnce(&Topology) -> T) -> Option<T> {
        let process = self.process.as_ref()?;
        let handles = process.handles.lock();
        handles.coordinator.as_ref()?.0.topology(look)
    }
}

/// The content of the file that records how much of the log is synced.
fn mark(disk: &Simulated) -> Vec<u8> {
    let mut bytes = [0; 64];
    let file = disk.open(&Path::new(DATA).join("wal/synced"), OpenMode::Read);
    let read = file.and_then(|file| file.read_at(&mut bytes, 0)).unwrap_or_default();
    bytes[..read].to_vec()
}

fn empty_disk() -> Media {
    let disk = Simulated::new();
    let made = disk.make_dir(DATA.as_ref()).and_then(|()| disk.sync_dir("/".as_ref()));
    made.expect("an empty disk has space for a directory");
    let mut media = Media::default();
    disk.take_steps().iter().for_each(|step| media.take(step));
    media
}

fn options(addr: HostAddr, group: usize, peers: Vec<String>, config: &SimConfig) -> ReplicaOptions {
    ReplicaOptions {
        data: DATA.into(),
        url: net::url(addr),
        peers,
        default_name: format!("sim-{group}"),
        snapshot_log_bytes: Some(SNAPSHOT_LOG_BYTES),
        keep_log_entries: KEEP_LOG_ENTRIES,
        max_memory: config.max_memory,
        memory_policy: Some(config.memory_policy),
        min_free_disk: config.min_free_disk as u64,
        scrub_interval: Duration::ZERO,
        lease_reads: config.leases.are_used_at(addr),
        ..ReplicaOptions::default()
    }
}
