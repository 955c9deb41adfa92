//! Sizes of pages, queues and remembered replies, which a simulation can make tiny.
//!
//! The code behind a threshold of megabytes runs in no test with small data. So each simulated run
//! shrinks some of these sizes until its ordinary requests cross them, as FoundationDB does with
//! its knobs (Zhou et al., SIGMOD 2021, §4). In a real process, they are constants.
//!
//! No format may depend on a knob. Sizes that decoders check belong in [`limits`](crate::limits).

use sagedb_types::host;

const KIB: usize = 1024;
const MIB: usize = 1024 * KIB;

/// A size that a simulation can replace.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Knob {
    /// The name of its constant.
    pub name: &'static str,
    /// The value in a real process.
    pub real: usize,
    /// The least value in a simulation.
    pub tiny: usize,
}

impl Knob {
    /// The value in this process.
    #[inline]
    pub fn get(self) -> usize {
        host::knob(self.name).unwrap_or(self.real)
    }
}

macro_rules! knobs {
    ($($(#[$doc:meta])* $name:ident = $real:expr, tiny: $tiny:expr;)*) => {
        $($(#[$doc])*
        pub const $name: Knob = Knob { name: stringify!($name), real: $real, tiny: $tiny };)*

        /// All knobs.
        pub const ALL: &[Knob] = &[$($name),*];
    };
}

knobs! {
    /// The largest result that a group remembers for the retry of a coordinator, in bytes.
    SESSION_ANSWER_BYTES_MAX = MIB, tiny: 24;
    /// A coordinator acknowledges results of more bytes than this, so that the group frees them.
    SMALL_ANSWER_BYTES_MAX = KIB, tiny: 48;
    /// A session with more bytes of such results must acknowledge some before it gets further ones.
    UNACKNOWLEDGED_BYTES_MAX = 64 * MIB, tiny: 512;
    /// A read-only pipeline ends once its replies have this many bytes.
    READ_REPLY_BYTES = MIB, tiny: 32;
    /// The most memory of all parked commands of a group, in bytes.
    PARKED_BYTES_MAX = 64 * MIB, tiny: KIB;
    /// The parked commands of a node wait while it has this many bytes of results to collect.
    MAILBOX_BYTES_MAX = 64 * MIB, tiny: 32;
    /// A poll takes no further results of parked commands once it has this many bytes.
    POLL_BYTES = MIB, tiny: 32;

    /// The size limit for the commands of one batch, in bytes.
    BATCH_BYTES_MAX = 256 * KIB, tiny: 128;
    /// The most memory that the executor's tip may hold on its own, in bytes.
    DIVERGENCE_BYTES_MAX = 32 * MIB, tiny: 16 * KIB;
    /// Without batches in flight, the tip starts anew once it differs by this much.
    REUSED_TIP_BYTES_MAX = 256 * KIB, tiny: 8 * KIB;
    /// If more than this waits for the search indexer, the leader throttles writes. In bytes.
    INDEX_BACKLOG_BYTES = 4 * MIB, tiny: KIB;
    /// An append message takes no further entries once it has this many bytes.
    APPEND_BYTES_MAX = 4 * MIB, tiny: KIB;
    /// The most bytes in the buffer of one stream. One larger message may be queued alone.
    STREAM_QUEUE_BYTES_MAX = 8 * MIB, tiny: 256;

    /// The most keys of a span that one entry deletes. No other write is applied meanwhile.
    SPAN_DELETES_MAX = 4096, tiny: 1;
    /// Watchers get each deletion of a flush if those of a database take at most this many bytes.
    FLUSH_EVENT_BYTES_MAX = 2 * MIB, tiny: 128;
    /// A move of fewer bytes than this is not split into smaller ones.
    UNSPLIT_MOVE_BYTES = MIB, tiny: KIB;
    /// An entry of a move has no further items once it has this many bytes.
    MOVED_BYTES_MAX = 256 * KIB, tiny: 2 * KIB;
    /// The most bytes of changes in one reply of a group to a watching process. One larger change
    /// may be sent alone.
    WATCH_BATCH_BYTES_MAX = MIB, tiny: 512;
    /// The newest changes of all groups that a process keeps in memory for its watchers, in bytes.
    /// Watchers that lag further behind read from the group.
    WATCH_TAIL_BYTES_MAX = 8 * MIB, tiny: 256;
}
