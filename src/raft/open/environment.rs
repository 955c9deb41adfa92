//! What a replica needs from the machine that it runs on. A simulation provides its own.

use std::sync::Arc;

use sagedb_base::limits::WAL_SEGMENT_BYTES_DEFAULT;
use sagedb_rpc::Dialer;
use sagedb_types::clock::Clock;

use crate::raft::replica::siblings::Siblings;
use crate::store::datadir::meta::Meta;
use crate::store::disk::{Disk, Real};
use crate::store::load_meter::LoadMeter;

/// The clock, the network and the files of a replica.
pub(crate) struct ReplicaEnv {
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) dialer: Dialer,
    pub(crate) files: ReplicaFiles,
    /// The replicas of its node.
    pub(crate) siblings: Siblings,
}

impl ReplicaEnv {
    /// This machine, with this clock and dialer, for a replica that is alone on its node.
    pub(crate) fn real(clock: Arc<dyn Clock>, dialer: Dialer) -> Self {
        Self { clock, dialer, files: ReplicaFiles::real(), siblings: Siblings::default() }
    }
}

/// The files of a data directory.
#[derive(Clone)]
pub(crate) struct ReplicaFiles {
    pub(crate) disk: Arc<dyn Disk>,
    /// The metadata, if it is not in the data directory. Then the directory is not locked, either.
    pub(crate) meta: Option<Meta>,
    /// The size of a segment of the log, in bytes.
    pub(crate) segment_bytes: u64,
    /// Shows how much of them is loaded.
    pub(crate) meter: LoadMeter,
}

impl ReplicaFiles {
    /// The files of this machine.
    pub(crate) fn real() -> Self {
        let meter = LoadMeter::default();
        Self { disk: Arc::new(Real), meta: None, segment_bytes: WAL_SEGMENT_BYTES_DEFAULT, meter }
    }
}
