//! Active defragmentation: keeps the resident memory within a margin of the memory limit.
//!
//! A page of the allocator holds blocks of one size. Scattered deletions leave holes that values
//! of other sizes can't use, so a *pass* moves the whole map into as few pages as possible.
//!
//! | resident memory | reaction |
//! |---|---|
//! | well above the memory in use | a pass in the background |
//! | above the limit by 3/8 of the margin | the pass runs at full speed, and puts are delayed |
//! | above it by 5/8 | puts wait for the pass; if it has not helped, a leader refuses them |
//!
//! The rest is for the binary, and for writes in flight. `docs/decisions/storage.md` has the
//! reasons.

use std::time::Duration;

use sagedb_types::host;
use sagedb_types::kv::eviction::MemoryPolicy;
use tokio::task::yield_now;
use tokio::time::{Instant, sleep};

use crate::raft::replica::Replica;
use crate::raft::shared::fragmentation::{DELAY, DemandGuard, REFUSE, STALL};
use crate::raft::shared::memory_budget::{cache_ceiling, resident_margin};
use crate::raft::shared::shared_state::SharedState;
use crate::store::footprint;
use crate::store::map::reallocation::Reallocation;

/// The parts of the margin beyond which puts are delayed, and stopped.
const DELAY_EIGHTHS: u64 = 3;
const STOP_EIGHTHS: u64 = 5;
/// Resident memory counts as wasted beyond the memory in use, 1/16 of that, and this many bytes.
const PROGRAM_BYTES: u64 = 16 * 1024 * 1024;
/// The resident memory is measured often enough for writes at this rate.
const GROWTH_BYTES_PER_MS: u64 = 1024 * 1024;
const CHECK_INTERVAL_MIN: Duration = Duration::from_millis(10);
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(2);
/// The bytes that are moved together. No write is applied meanwhile.
const STEP_BYTES: usize = 512 * 1024;
/// In the background, a step is followed by a pause this many times as long, up to a limit.
const STEP_PAUSE_FACTOR: u32 = 8;
const STEP_PAUSE_MAX: Duration = Duration::from_millis(25);
/// The pause between passes in the background. It doubles after a pass that has not helped.
const PAUSE_MIN: Duration = Duration::from_secs(10);
const PAUSE_MAX: Duration = Duration::from_secs(60 * 60);

/// Defragments the map whenever that can free memory, for as long as the replica runs.
pub(crate) async fn run(replica: Replica) {
    if host::is_simulated() || heap::bytes_in_use() == 0 {
        return;
    }

    let max = replica.options.max_memory.unwrap_or(u64::MAX);
    // The copies of a few huge values can use up the margin between two measurements.
    heap::purge_huge_blocks_above(max / 2);

    let limit = || match replica.memory_policy() {
        MemoryPolicy::Noeviction => max,
        _ => cache_ceiling(max),
    };
    let mut gauge =
        ResidentGauge { limit: limit(), margin: resident_margin(max), ..ResidentGauge::default() };
    let mut pause = PAUSE_MIN;
    let mut due = Instant::now();

    loop {
        sleep(gauge.check_interval()).await;
        gauge.limit = limit();
        gauge.measure();

        // While puts are delayed, a pass starts without waiting for the end of the pause.
        if gauge.delay.is_none() && (gauge.wasted == 0 || Instant::now() < due) {
            continue;
        }

        // Releasing the empty pages may be enough.
        gauge.purge();
        let before = gauge.wasted;
        if before > 0 {
            pass(&replica.state, &mut gauge).await;
            gauge.purge();
            tracing::debug!(before, after = gauge.wasted, "defragmented");
        }

        // A pass has helped if it has freed at least an eighth of the waste.
        if gauge.wasted <= before / 8 * 7 {
            pause = PAUSE_MIN;
        } else if gauge.delay.is_some() || gauge.refusal.is_some() {
            gauge.irreducible = gauge.wasted.min(before);
            pause = PAUSE_MIN;
        } else {
            pause = (2 * pause).min(PAUSE_MAX);
        }
        due = Instant::now() + pause;
    }
}

/// Reallocates the whole map in steps. Pauses between the steps, unless puts are delayed.
async fn pass(state: &SharedState, gauge: &mut ResidentGauge) {
    let mut pass = Reallocation::default();
    let mut measured = Instant::now();
    loop {
        if measured.elapsed() >= gauge.check_interval() {
            gauge.measure();
            measured = Instant::now();
        }

        let started = Instant::now();
        if pass.is_blocked() {
            sleep(Duration::from_millis(1)).await;
        } else if state.change(|state| pass.step(&mut state.map, STEP_BYTES)) {
            return;
        } else if DELAY.is_raised() {
            yield_now().await;
        } else {
            sleep((started.elapsed() * STEP_PAUSE_FACTOR).min(STEP_PAUSE_MAX)).await;
        }
    }
}

/// Compares the resident memory with the limit, and raises the demands. All sizes are in bytes.
#[derive(Default)]
struct ResidentGauge {
    limit: u64,
    margin: u64,
    resident: u64,
    /// The resident memory that is not in use; 0 if it is little.
    wasted: u64,
    /// The waste that a pass has failed to free. Delaying puts for it would not help.
    irreducible: u64,
    delay: Option<DemandGuard>,
    stall: Option<DemandGuard>,
    refusal: Option<DemandGuard>,
}

impl ResidentGauge {
    /// The limit plus some eighths of the margin.
    fn threshold(&self, eighths: u64) -> u64 {
        self.limit.saturating_add(self.margin / 8 * eighths)
    }

    /// The time until the next measurement. It shrinks as the memory approaches the threshold.
    fn check_interval(&self) -> Duration {
        let left = self.threshold(DELAY_EIGHTHS).saturating_sub(self.resident);
        Duration::from_millis(left / GROWTH_BYTES_PER_MS)
            .clamp(CHECK_INTERVAL_MIN, CHECK_INTERVAL_MAX)
    }

    fn measure(&mut self) {
        let resident = sagedb_platform::anonymous_memory().unwrap_or(0);
        if resident > self.threshold(DELAY_EIGHTHS) {
            self.purge();
        } else {
            self.record(resident);
        }
    }

    /// Returns the empty pages to the operating system, and then measures.
    fn purge(&mut self) {
        heap::purge();
        self.record(sagedb_platform::anonymous_memory().unwrap_or(0));
    }

    /// Records a measurement, and raises or withdraws the demands.
    fn record(&mut self, resident: u64) {
        let is_retaining = footprint::retained() > 0;
        let used = heap::bytes_in_use();
        self.resident = resident;
        self.wasted = resident.saturating_sub(used + used / 16 + PROGRAM_BYTES);
        self.irreducible = self.irreducible.min(self.wasted);

        let can_help = self.wasted > self.irreducible + self.margin / 16;
        let must_delay = can_help && resident > self.threshold(DELAY_EIGHTHS);
        let must_stop = resident > self.threshold(STOP_EIGHTHS);
        // Retained memory is about to be freed, and has a bound of its own.
        let must_refuse = must_stop && !can_help && !is_retaining;
        self.delay = if must_delay { Some(DELAY.raise()) } else { None };
        self.stall = if must_stop && can_help { Some(STALL.raise()) } else { None };
        self.refusal = if must_refuse { Some(REFUSE.raise()) } else { None };
    }
}
