//! Planted bugs, which prove that the fault-injection tests find real ones.
//!
//! With the cargo feature `planted-bugs`, the environment variable `SAGE_BUG=<name>` switches on
//! one bug, and a run of the tests must then report an anomaly. Each variant of [`Bug`] names the
//! broken promise and its symptoms.
//!
//! Without the feature, which no release has, [`bug`] is `false` at compile time and the variable
//! has no effect. With it, [`plant`] reads the variable once, when the process starts.

use std::io;
#[cfg(feature = "planted-bugs")]
use std::sync::{OnceLock, atomic::Ordering};
use std::time::Duration;

#[cfg(feature = "planted-bugs")]
use crate::program;
use sagedb_types::host;

/// The environment variable.
pub const VARIABLE: &str = "SAGE_BUG";

/// The delay of writes with [`Bug::AckBeforeSync`].
pub const WRITE_LAG: Duration = Duration::from_millis(100);
/// The duration of a sync with [`Bug::SlowDisk`].
pub const SLOW_WRITE: Duration = Duration::from_millis(400);

macro_rules! bugs {
    ($($(#[$doc:meta])* $bug:ident = $name:literal,)*) => {
        /// A planted bug.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum Bug { $($(#[$doc])* $bug,)* }

        impl Bug {
            /// All planted bugs.
            pub const ALL: &[Self] = &[$(Self::$bug,)*];

            /// The bug's name in the environment variable.
            pub const fn name(self) -> &'static str {
                match self { $(Self::$bug => $name,)* }
            }
        }
    };
}

bugs! {
    /// The log acknowledges entries when they are queued, and writes them 100 ms later. Breaks:
    /// acknowledged writes are on disk. Visible when all replicas of a group are killed at once:
    /// the newest acknowledged writes are lost.
    AckBeforeSync = "ack-before-sync",
    /// Votes and terms are not written to disk. Breaks: a replica votes once in a term, and its
    /// term never goes back. Visible when whole groups restart: the `term` in `/status` goes back,
    /// one term has two leaders, or servers stop by themselves.
    ForgetVote = "forget-vote",
    /// A leader serves linearizable reads from its own state without asking a quorum. Breaks
    /// linearizability. Visible as stale reads from a leader that was paused or isolated and has
    /// been replaced, or from a new leader that has not yet applied all committed entries.
    SkipReadIndex = "skip-read-index",
    /// A new leader commits without waiting for the lease of the old one. Breaks linearizability.
    /// Visible as stale reads from a live leader whose followers' connections are refused.
    SkipCommitWait = "skip-commit-wait",
    /// A lease never expires. Breaks linearizability. Visible as stale reads from a leader that was
    /// paused or isolated and has been replaced.
    EndlessLease = "endless-lease",
    /// A leader that hands over keeps its lease, although its successor doesn't wait. Breaks
    /// linearizability. Visible as stale reads from a leader that hears nothing after a handover.
    KeepLease = "keep-lease",
    /// A leader reads under its lease without `--lease-reads`. Breaks linearizability. Visible as
    /// stale reads from a leader that was paused together with its clock.
    TrustClock = "trust-clock",
    /// A flush goes page by page, as before the cluster is finalized. Breaks linearizability.
    /// Visible as a key that is still there after another one was found absent.
    StepwiseFlush = "stepwise-flush",
    /// A node delivers a message without waiting for its predecessors in other groups. Visible as
    /// messages of one connection that overtake each other.
    UnorderedMessages = "unordered-messages",
    /// A main port sends the commands of a pipeline to their groups in parallel. Breaks the order
    /// of a connection. Visible as a later write without an earlier one.
    UnorderedPipelines = "unordered-pipelines",
    /// A replica replies with success to an append that it refused because the leader's term is
    /// over. Breaks: a leader of an older term can't commit anything. Visible when a leader that
    /// was paused or isolated returns: its acknowledged writes are lost, and its reads are stale.
    SkipTermCheck = "skip-term-check",
    /// One of a hundred commands is applied twice, independently on each replica. Breaks: replicas
    /// that apply the same log have the same state. Visible as different hashes at the same
    /// `applied`, as versions that go back when the leader changes, and as deletes of existing keys
    /// with `existed:false`.
    ApplyTwice = "apply-twice",
    /// A group accepts keys of other groups. Breaks: a key is only in the group that owns it.
    /// Visible when a replica is asked for such a key: `200` or `404` instead of `421`.
    IgnoreOwnership = "ignore-ownership",
    /// A coordinator gives its writes no ids, and retries a write with an unknown outcome. Breaks:
    /// a write takes effect once, and a refused write never does. Visible when connections break or
    /// leaders fail under load: a key with several writers returns to an older value, or a
    /// conditional write returns `412` although it has taken effect.
    RetryUnknown = "retry-unknown",
    /// Each replica stamps writes with its own clock. Breaks: replicas that apply the same log have
    /// the same state. Visible as different hashes at the same `applied`, and as a `ts` that
    /// changes when the leader changes or the group restarts.
    OwnClock = "own-clock",
    /// A delete does not raise the version floor, so the next write of the key begins again at an
    /// old version. Breaks: the version of a key never goes back, which conditional writes rely on.
    /// Visible as a version that occurs twice.
    ForgetFloor = "forget-floor",
    /// Each sync takes 400 ms. Breaks nothing: a leader with such a disk transfers leadership.
    SlowDisk = "slow-disk",
    /// The 200th sync of the log fails, and its data may be on disk or not. Breaks nothing: the
    /// process ends at once without acknowledging the data, and the group continues.
    FailingSync = "failing-sync",
    /// The disk does not answer from the 200th sync of a log on. Breaks nothing: the process is not
    /// ready, and the group continues.
    HangingDisk = "hanging-disk",
    /// One of a hundred values is applied with one bit of its last digit flipped, on one replica,
    /// and only in memory. Breaks: replicas that apply the same log have the same state. Visible as
    /// a different hash at the same `applied`, until the other replicas make this one quarantine
    /// itself; as `differs` in their `/status`; and as a value that was never written, in stale
    /// reads from this replica and while it leads.
    FlipBit = "flip-bit",
    /// The transaction in every hundredth entry is applied without its last operation, on every
    /// replica, but reported as complete. Breaks: a transaction takes effect as a whole. Visible
    /// only where the keys of a transaction are read together, such as accounts whose sum changes.
    TornTxn = "torn-txn",
    /// One of a hundred changes is not recorded for watchers, independently on each replica.
    /// Breaks: a watcher receives every change. Visible only in a comparison of the received
    /// changes with the acknowledged writes.
    LostEvent = "lost-event",
    /// A coordinator returns `504` as soon as the reply to a write is lost, although the write has
    /// an id and can be retried. Breaks: a `504` means that the deadline has passed. Visible when
    /// leaders fail or connections break under load: a `504` long before the deadline.
    NoRetry = "no-retry",
    /// A group goes on serving the ranges that it has handed over to another group. Breaks: a key
    /// has one owner. Visible when groups join or leave the ring under load: acknowledged writes
    /// are lost.
    KeepServing = "keep-serving",
    /// When a group copies ranges of another one, it does not get the last key that has changed
    /// meanwhile. Breaks: keys move with their newest values. Visible when groups join or leave the
    /// ring under load: a key returns to an older value.
    LostChange = "lost-change",
    /// Keys move to another group without their idempotency keys. Breaks: a write with one takes
    /// effect once. Visible when a write is repeated after its key has moved.
    ForgetNames = "forget-names",
    /// Every hundredth entry drops its group's writes of a committed cross-shard transaction.
    /// Breaks: a transaction takes effect everywhere or nowhere. Visible as lost writes.
    DropPart = "drop-part",
    /// An aborted transaction can still be decided. Breaks: a transaction takes effect everywhere
    /// or nowhere. Visible when coordinators are paused or partitioned: the deciding group has the
    /// writes of a transaction, and the others don't.
    ReuseName = "reuse-name",
    /// Readers don't wait for the transactions that have locked their keys. Breaks strict
    /// serializability. Visible as a read that misses a part of an acknowledged transaction.
    IgnoreLocks = "ignore-locks",
    /// A group forgets its decision on a transaction before the participants have applied it.
    /// Breaks: a transaction takes effect everywhere or nowhere. Visible when coordinators fail or
    /// groups don't respond: the participants discard their writes, and acknowledged writes are
    /// lost.
    ForgetEarly = "forget-early",
    /// A cross-shard transaction without effects unlocks in one group before the writes that it has
    /// read in another are committed. Breaks strict serializability. Visible with a slow group.
    UnlockEarly = "unlock-early",
    /// A read-only cross-shard transaction trusts its first round of reads. Breaks strict
    /// serializability. Visible with a paused leader: a reply has a write, but not an earlier one.
    ReadOnce = "read-once",
    /// A group hands over keys that a transaction has locked. Breaks: a transaction takes effect
    /// everywhere or nowhere. Visible when groups join or leave the ring under load: the new owner
    /// lacks acknowledged writes.
    MoveLocked = "move-locked",
    /// The executor starts each batch on the applied state, without the batches in flight, and
    /// replicas accept it. Breaks: a command sees all earlier writes. Visible when several Redis
    /// clients take jobs from a queue: some get the same job, and others are lost.
    LoseJobs = "lose-jobs",
    /// A batch is applied to another state than the one that it was computed on. Breaks: effects
    /// are serializable. Visible when leaders change under load: writes are lost.
    IgnoreParent = "ignore-parent",
    /// A write without effects is answered before its batch is applied. Breaks: no reply shows an
    /// uncommitted or outdated state. Visible when leaders fail or are cut off.
    EarlyReply = "early-reply",
    /// A write without effects is not remembered. Breaks: a write takes effect once. Visible when a
    /// delayed duplicate of a pop that has returned nil takes an element.
    ForgetNoOp = "forget-no-op",
    /// Requests that only read run on the executor's tip. Breaks: no reply shows an uncommitted
    /// state. Visible when leaders fail or are cut off: a read returns a write that is then lost.
    ReadTip = "read-tip",
    /// The time of commands has whole milliseconds. Breaks: the time rises with each command.
    /// Visible when two scripts get the same `TIME`.
    RepeatTime = "repeat-time",
    /// A heartbeat sets the time of a follower back. Breaks: with right clocks, a group's time is
    /// right. Visible when a paused follower reads an old heartbeat, and then votes.
    TrustHeartbeat = "trust-heartbeat",
    /// A request that aborts keeps its writes. Breaks: an abort leaves nothing behind. Visible when
    /// a script writes and then meets a key of another group: its restart repeats the writes.
    KeepAborted = "keep-aborted",
    /// A write overtakes a waiting one with the same key. Breaks: a leader executes the writes of a
    /// key in their order of arrival. Visible under backpressure: a deleted key comes back.
    OvertakeWrite = "overtake-write",
    /// A leader stops a pipeline after a large read at its start. Breaks: a pipeline is split only
    /// at the documented limits. Visible when `HGETALL` and `DEL` drain counters: some are lost.
    SplitPipeline = "split-pipeline",
    /// A transaction whose subtransaction has ended continues with a new one. Breaks: a transaction
    /// takes effect as a whole. Visible when leaders change during a cross-shard script.
    IgnoreSubtxn = "ignore-subtxn",
    /// `EXEC` does not notice that a watched key has changed. Breaks: `WATCH` finds every write.
    /// Visible when Redis clients compare and set the same keys: an acknowledged write is lost.
    IgnoreWatch = "ignore-watch",
    /// A connection goes on after the node has refused its `MULTI`. The commands of the transaction
    /// execute one by one.
    LoseMulti = "lose-multi",
    /// A connection goes on after the node has refused its `AUTH` or `SELECT`. Its writes execute
    /// as another user, or in another database.
    LoseLogin = "lose-login",
    /// A transaction commits without its condition after the node has refused its `WATCH`.
    LoseWatch = "lose-watch",
    /// The rest of a refused pipeline executes if the quorum returns, without its context.
    ResumePipeline = "resume-pipeline",
    /// A redirected `WATCH` discards a later, unrelated transaction of a pooled connection.
    KeepRedirect = "keep-redirect",
    /// A cancelled command keeps its write id. A delayed attempt pops an element after its client
    /// has got nil, and the element is lost.
    ForgetCancel = "forget-cancel",
    /// A blocking pop that finds an element at once has its reply only in the call, which its
    /// timeout drops. Breaks: a committed reply reaches its client. Visible with short timeouts.
    DropPark = "drop-park",
    /// A replica that no longer leads hands out no results. Breaks: a committed reply reaches its
    /// client. Visible when leaders hand over while blocked clients get long replies.
    WithholdResults = "withhold-results",
    /// A node confirms a pop before it has sent the reply. If it dies then, the element is lost
    /// although `redeliver-keys` has its list.
    ConfirmEarly = "confirm-early",
    /// The groups of a backup are read one after the other while writes go on. Breaks: a backup
    /// shows one instant. Visible when cross-shard transactions run during a backup: some writes of
    /// one are missing.
    UnpausedBackup = "unpaused-backup",
    /// A search trusts the index also for keys that have changed since they were indexed. Breaks: a
    /// search sees every acknowledged write. Visible when a search follows a write within
    /// milliseconds.
    StaleIndex = "stale-index",
    /// The process is of the next version of the protocol. It sends all requests, and writes all
    /// log entries, in a new encoding as soon as it may. Breaks nothing: it works together with
    /// processes of this version until the upgrade is finalized.
    NextVersion = "next-version",
}

/// Whether this bug is switched on.
#[cfg(not(feature = "planted-bugs"))]
#[inline]
pub const fn bug(_: Bug) -> bool {
    false
}

/// Whether a bug that breaks a promise is switched on.
pub fn is_broken() -> bool {
    Bug::ALL.iter().any(|planted| *planted != Bug::NextVersion && bug(*planted))
}

/// Does nothing without the feature `planted-bugs`.
#[cfg(not(feature = "planted-bugs"))]
pub const fn plant() -> Result<(), String> {
    Ok(())
}

#[cfg(feature = "planted-bugs")]
static PLANTED: OnceLock<Bug> = OnceLock::new();

/// Whether this bug is switched on.
#[cfg(feature = "planted-bugs")]
pub fn bug(bug: Bug) -> bool {
    PLANTED.get() == Some(&bug)
}

/// Switches on the bug that [`VARIABLE`] names, and logs a warning.
///
/// # Errors
/// No bug has this name.
#[cfg(feature = "planted-bugs")]
pub fn plant() -> Result<(), String> {
    let Some(name) = std::env::var_os(VARIABLE) else { return Ok(()) };
    let bug = parse(&name.to_string_lossy())?;
    let planted = *PLANTED.get_or_init(|| bug);
    program::KNOWS_NEXT.store(planted == Bug::NextVersion, Ordering::Relaxed);
    tracing::warn!(
        bug = planted.name(),
        "THIS SERVER IS BROKEN ON PURPOSE, because {VARIABLE} is set: do not use it for real data"
    );
    Ok(())
}

#[cfg(feature = "planted-bugs")]
fn parse(name: &str) -> Result<Bug, String> {
    let known = Bug::ALL.iter().find(|bug| bug.name() == name);
    known.copied().ok_or_else(|| {
        let names: Vec<_> = Bug::ALL.iter().map(|bug| bug.name()).collect();
        format!("{VARIABLE}={name} is not a planted bug; the names are {}", names.join(", "))
    })
}

/// Returns `true` once in `times` calls, at random.
pub fn one_of(times: u32) -> bool {
    host::random().is_multiple_of(u64::from(times))
}

/// For [`Bug::FlipBit`]: flips the lowest bit of the last digit, so that text and JSON stay valid.
pub fn flip(bytes: &[u8]) -> Vec<u8> {
    let mut flipped = bytes.to_vec();
    if let Some(digit) = flipped.iter_mut().rfind(|byte| byte.is_ascii_digit()) {
        *digit ^= 1;
    }
    flipped
}

/// For [`Bug::TornTxn`] and [`Bug::DropPart`]: whether the bug affects the entry with this index.
pub const fn tears(index: u64) -> bool {
    index.is_multiple_of(100)
}

/// For [`Bug::AckBeforeSync`]: delays the thread that writes the log.
#[expect(clippy::disallowed_methods, reason = "the delay is the bug")]
pub fn lag() {
    std::thread::sleep(WRITE_LAG);
}

/// The first sync that goes wrong with [`Bug::FailingSync`] and [`Bug::HangingDisk`].
const WRONG_FROM: u64 = 200;

/// For [`Bug::HangingDisk`]: never returns from the 200th sync on.
pub fn hanging_disk(batches: u64) {
    if batches >= WRONG_FROM {
        loop {
            std::thread::park();
        }
    }
}

/// For [`Bug::FailingSync`]: returns an error from the 200th sync on.
pub fn failing_sync(batches: u64) -> io::Result<()> {
    let failure = || io::Error::other("Input/output error (planted)");
    if batches < WRONG_FROM { Ok(()) } else { Err(failure()) }
}

/// For [`Bug::SlowDisk`]: delays the thread that writes the log.
#[expect(clippy::disallowed_methods, reason = "the delay is the bug")]
pub fn slow_disk() {
    std::thread::sleep(SLOW_WRITE);
}
