//! The settings that both client protocols share.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use sagedb_base::limits::{SCANS_IN_FLIGHT_MAX, VALUE_BYTES_DEFAULT};
use sagedb_users::Users;
use tokio_util::sync::CancellationToken;

use crate::backend::commands::Commands;
use crate::backend::counters::RouterCounters;
use crate::backend::limiter::ConcurrencyLimit;
use crate::backend::output::OutputBuffers;
use crate::backend::pool::Pool;
use crate::backend::responses::ResponseBudget;
use crate::backend::save_rules::SaveRules;
use crate::backend::search::Search;
use crate::backend::slow_log::SlowLog;
use crate::metrics::Measured;
use crate::store::load_meter::LoadMeter;

/// The settings of a router.
#[derive(Clone)]
pub struct Options {
    /// The largest value, in bytes.
    pub max_value_bytes: usize,
    /// The memory limit of the process, in bytes.
    pub max_memory: Option<u64>,
    /// Whether the process may answer from a cache while its lease lasts (`--lease-reads`).
    pub lease_reads: bool,
    /// Ends all watches.
    pub stopping: CancellationToken,
    /// What the server around the router measures.
    pub server: Arc<dyn Measured + Send + Sync>,
    /// The path below which the router is served; empty for `/`.
    pub base: String,
    /// The users and their rights. By default, access is unrestricted.
    pub users: Arc<Users>,
    /// Redis's `protected-mode`.
    pub is_protected: Arc<AtomicBool>,
    /// What the router counts.
    pub counters: RouterCounters,
    /// The slow Redis commands.
    pub slow_log: SlowLog,
    /// The numeric Redis parameters that the process has started with, by their names.
    pub parameters: BTreeMap<String, i64>,
    /// Limits the watches of the process, so that connections remain for other clients.
    pub watches: Pool,
    /// Limits concurrent scans, counts and deletions of spans.
    pub scans: Arc<ConcurrencyLimit>,
    /// A permit for each byte of the requests that are being received or executed.
    pub received: Pool,
    /// The responses to HTTP requests whose commands are still executing.
    pub responses: Arc<ResponseBudget>,
    /// The replies that clients have not read yet.
    pub unsent: OutputBuffers,
    /// The search indexes; `None` for the router of a replica.
    pub search: Option<Arc<dyn Search>>,
    /// Executes Redis commands; `None` for the router of a replica.
    pub commands: Option<Arc<dyn Commands>>,
    /// Why the process is not ready although the backend is.
    pub incomplete: Arc<dyn Fn() -> Option<String> + Send + Sync>,
    /// How far the process is with its start.
    pub load_stage: Arc<dyn Fn() -> LoadStage + Send + Sync>,
    /// How much of its data each replica of the process has loaded, by the replica's URL.
    pub load_meters: Arc<BTreeMap<String, LoadMeter>>,
    /// The file that `SAVE` writes; `None` unless the process is a node.
    pub save_path: Option<PathBuf>,
    /// When that file is renewed, once it exists; `None` except for `sage redis-server`.
    pub save_rules: Option<SaveRules>,
    /// Reads the current figures of the process.
    pub statistics: Arc<dyn Fn() -> ProcessStatistics + Send + Sync>,
}

/// The connections of a process on all its ports, and the disks of all its replicas.
#[derive(Clone, Copy, Debug, Default)]
pub struct ProcessStatistics {
    /// The most connections of clients, over both protocols.
    pub clients_max: usize,
    /// How often a client was refused at that limit.
    pub rejected_clients: u64,
    /// The bytes that the node's ports have received, also from peers.
    pub received_bytes: u64,
    /// The bytes that they have sent.
    pub sent_bytes: u64,
    /// Whether a replica refuses values, because its disk is nearly full.
    pub has_full_disk: bool,
    /// Whether a replica writes a snapshot, or still owes one that a client has requested.
    pub is_taking_snapshot: bool,
    /// The size of the newest snapshots, in bytes.
    pub snapshot_bytes: u64,
    /// With less free space, in bytes, a replica may refuse values or lack space for a snapshot.
    pub needed_disk_bytes: u64,
    /// The size of the logs, in bytes.
    pub log_bytes: u64,
    /// The changes of keys that the replicas have applied since they were opened.
    pub changes: u64,
}

/// How far a process is with its start.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LoadStage {
    /// One of its replicas reads its data, from its disk or from its leader.
    ReadsData,
    /// It has its data, but knows no leader of some group.
    AwaitsLeaders,
    /// The start is over. The process never returns to another stage.
    Done,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            max_value_bytes: VALUE_BYTES_DEFAULT,
            max_memory: None,
            lease_reads: false,
            stopping: CancellationToken::new(),
            server: Arc::new(()),
            base: String::new(),
            users: Arc::default(),
            is_protected: Arc::default(),
            counters: RouterCounters::default(),
            slow_log: SlowLog::default(),
            parameters: BTreeMap::new(),
            watches: Pool::new("", usize::MAX),
            scans: Arc::new(ConcurrencyLimit::new("the queue of scans", SCANS_IN_FLIGHT_MAX)),
            received: Pool::for_requests(None, VALUE_BYTES_DEFAULT),
            responses: ResponseBudget::within(None),
            unsent: OutputBuffers::default(),
            search: None,
            commands: None,
            incomplete: Arc::new(|| None),
            load_stage: Arc::new(|| LoadStage::Done),
            load_meters: Arc::default(),
            save_path: None,
            save_rules: None,
            statistics: Arc::new(ProcessStatistics::default),
        }
    }
}
