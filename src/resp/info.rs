//! `INFO`, `ROLE`, and the count of `WAITAOF`.
//!
//! Clients and commands are those of the port, and memory is that of its process. Keys, hits and
//! replicas are those of the whole cluster, as its leaders report them, or of its group on a
//! cluster port. What isn't known is left out.

use std::collections::VecDeque;
use std::fmt::Write;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use futures::future::OptionFuture;
use keyspace::redis::names::DATABASES;
use keyspace::redis::reply::Reply;
use parking_lot::Mutex;
use sagedb_base::limits::REQUEST_TIMEOUT_DEFAULT;
use sagedb_base::program;
use sagedb_base::runtime::next_tick;
use sagedb_base::small::SmallMap;
use sagedb_platform::{cpu_time, resident_memory, usable_memory};
use sagedb_scripts::REDIS_VERSION;
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::host;
use sagedb_types::kv::consistency::Consistency;
use sagedb_types::kv::scan::{Found, Scan, Span, Want};
use sagedb_types::kv::statistics::{Follower, GroupStatistics};
use sagedb_types::timeouts::distance;
use sagedb_types::url::host_and_port;
use sagedb_users::User;
use sagedb_users::denials::{self, DenialReason};
use tokio::sync::watch;
use tokio::task::yield_now;
use tokio::time::sleep;

use crate::backend::Kv;
use crate::backend::Shard;
use crate::resp::RespServer;
use crate::resp::advertising::ClientEndpoint;
use crate::resp::call::{LocalCall, map};
use crate::resp::commands::SaveStatus;
use crate::resp::reference::{MODULES, Module};
use crate::store::footprint;
use crate::store::load_meter::LoadMeter;

/// How long `INFO` and `ROLE` wait for the leaders.
const STATISTICS_TIMEOUT: Duration = Duration::from_millis(300);
/// How long `WAITAOF` and scripts use the last statistics.
const STATISTICS_LIFETIME: Duration = Duration::from_secs(10);
/// The backoff with which `WAITAOF` polls the leaders.
const WAIT_PAUSE_MIN: Duration = Duration::from_millis(2);
const WAIT_PAUSE_MAX: Duration = Duration::from_secs(1);
/// The sections that need the leaders, and those that are shown only on request.
const CLUSTER_SECTIONS: [&str; 3] = ["Stats", "Replication", "Keyspace"];
const LONG_SECTIONS: [&str; 1] = ["Commandstats"];
/// The sections of a Sentinel port.
const SENTINEL_SECTIONS: [&str; 5] = ["Server", "Clients", "Stats", "CPU", "Sentinel"];
/// The rate of commands is the mean of this many samples.
const SAMPLES_MAX: usize = 8;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);

/// The memory of the machine, or the limit of the process's control group.
static SYSTEM_MEMORY: LazyLock<Option<u64>> = LazyLock::new(usable_memory);

type InfoFields = Vec<(String, String)>;

/// State that `INFO` and `WAITAOF` keep between calls.
#[derive(Default)]
pub(super) struct Samples {
    /// The last statistics of all groups, and their time.
    groups: Mutex<Option<(Instant, Arc<[GroupStatistics]>)>>,
    /// Samples of the command counter, oldest first.
    commands: Mutex<VecDeque<(Instant, u64)>>,
}

macro_rules! fields {
    ($($name:literal: $value:expr),* $(,)?) => {
        vec![$(($name.to_owned(), $value.to_string())),*]
    };
}

impl RespServer {
    /// Samples the number of commands. Never returns.
    pub(super) async fn sample(&self) {
        loop {
            next_tick(SAMPLE_INTERVAL).await;
            let mut samples = self.samples.commands.lock();
            samples.push_back((host::now(), self.activity.totals()[0]));
            if samples.len() > SAMPLES_MAX {
                samples.pop_front();
            }
        }
    }

    /// `INFO [section...]`
    pub(super) async fn info(
        &self,
        call: &LocalCall<'_>,
        user: Option<&User>,
        endpoint: &ClientEndpoint,
    ) -> String {
        if endpoint.is_sentinel {
            return self.show_info(call, user, Some(endpoint), None);
        }

        let needs_leaders = CLUSTER_SECTIONS.iter().any(|name| is_wanted(call, name));
        let groups =
            async { if needs_leaders { self.statistics_if_quick(endpoint).await } else { None } };
        let settings = is_wanted(call, "Memory").then(|| self.refresh_settings(STATISTICS_TIMEOUT));
        let (groups, _) = tokio::join!(groups, OptionFuture::from(settings));
        self.show_info(call, user, Some(endpoint), groups.as_deref())
    }

    /// `INFO` with these statistics. A script has no endpoint.
    pub(super) fn show_info(
        &self,
        call: &LocalCall<'_>,
        user: Option<&User>,
        endpoint: Option<&ClientEndpoint>,
        groups: Option<&[GroupStatistics]>,
    ) -> String {
        let may_list = user.is_none_or(User::reads_all_keys);
        let sentinel = endpoint.filter(|endpoint| endpoint.is_sentinel);

        // Each section is a closure, so that only the wanted ones are computed.
        let sections: [(&str, &dyn Fn() -> Option<InfoFields>); 13] = [
            ("Server", &|| Some(self.server_fields(endpoint))),
            ("Clients", &|| Some(self.client_fields())),
            ("Memory", &|| Some(self.memory_fields())),
            ("Persistence", &|| Some(self.persistence_fields())),
            ("Stats", &|| Some(self.stats_fields(endpoint, groups))),
            ("Replication", &|| {
                let primary = endpoint
                    .and_then(|endpoint| self.node.advertising.primary_of(&self.kv, endpoint));
                match primary {
                    Some(primary) => Some(replica_fields(&primary, groups)),
                    None => Some(replication_fields(groups)),
                }
            }),
            ("CPU", &cpu_fields),
            ("Modules", &|| Some(module_fields())),
            ("Commandstats", &|| Some(self.activity.command_fields().into_iter().collect())),
            ("Errorstats", &|| Some(self.activity.error_fields().into_iter().collect())),
            ("Cluster", &|| Some(self.cluster_fields(endpoint))),
            ("Keyspace", &|| if may_list { groups.map(keyspace_fields) } else { None }),
            ("Sentinel", &|| Some(self.sentinel_fields(sentinel?))),
        ];

        let mut text = String::new();
        for (name, fields) in sections.into_iter().filter(|(name, _)| is_wanted(call, name)) {
            if sentinel.is_some() && !SENTINEL_SECTIONS.contains(&name) {
                continue;
            }
            let Some(fields) = fields() else { continue };

            let lines = fields.into_iter().map(|(name, value)| format!("{name}:{value}\r\n"));
            let gap = if text.is_empty() { "" } else { "\r\n" };
            write!(text, "{gap}# {name}\r\n{}", lines.collect::<String>())
                .expect("a String accepts any text");
        }
        text
    }

    /// `MEMORY STATS`
    pub(super) async fn memory_stats(
        &self,
        user: Option<&User>,
        endpoint: &ClientEndpoint,
    ) -> Reply {
        let groups = self.statistics_if_quick(endpoint).await;
        let may_list = user.is_none_or(User::reads_all_keys);
        let groups = if may_list { groups } else { None };
        let keys = |group: &GroupStatistics| sum(group.databases.iter().map(|counts| counts.keys));

        let allocated = used_memory();
        let fields = [
            ("peak.allocated", Some(peak_memory(allocated))),
            ("total.allocated", Some(allocated)),
            ("overhead.total", Some(allocated.saturating_sub(footprint::total()))),
            ("keys.count", groups.map(|groups| sum(groups.iter().map(keys)))),
            ("dataset.bytes", Some(footprint::total())),
            ("allocator.resident", resident_memory()),
        ];
        map(fields.into_iter().filter_map(|(name, value)| Some((name, Reply::count(value?)))))
    }

    /// `ROLE`
    pub(super) async fn role(&self, endpoint: &ClientEndpoint) -> Reply {
        let groups = self.statistics_if_quick(endpoint).await;
        let weakest = groups.as_deref().and_then(weakest);
        let offset = Reply::count(weakest.map_or(0, |group| group.applied));

        if let Some((host, port)) = self.node.advertising.primary_of(&self.kv, endpoint) {
            let link = Reply::bulk(if groups.is_some() { "connected" } else { "connecting" });
            return Reply::Array(vec![
                Reply::bulk("slave"),
                Reply::bulk(host),
                Reply::count(port),
                link,
                offset,
            ]);
        }

        let followers = weakest.iter().flat_map(|group| &group.followers).map(|follower| {
            let (host, port) = host_and_port(&follower.url);
            let port = Reply::bulk(port.to_string());
            let matched = Reply::bulk(follower.matched.to_string());
            Reply::Array(vec![Reply::bulk(host), port, matched])
        });
        Reply::Array(vec![Reply::bulk("master"), offset, Reply::Array(followers.collect())])
    }

    /// Keeps raising `copies` to the number of followers that have all writes on disk that were
    /// acknowledged before this call, in every group. Never returns.
    pub(super) async fn count_disks(&self, copies: &watch::Sender<usize>) {
        let guaranteed =
            |groups: &[GroupStatistics]| groups.iter().map(|group| group.copies).min().unwrap_or(0);
        if let Some(groups) = self.last_statistics() {
            copies.send_replace(guaranteed(&groups));
            // The guaranteed copies are enough for most callers, which then drop this future.
            yield_now().await;
        }

        // A follower counts once it has all that its leader had applied at the first poll. If the
        // number of groups changes, the count starts again.
        let mut first: Option<Arc<[GroupStatistics]>> = None;
        let mut pause = WAIT_PAUSE_MIN;
        loop {
            if let Ok(groups) = self.statistics(Deadline::after(REQUEST_TIMEOUT_DEFAULT)).await {
                first.take_if(|first| first.len() != groups.len());
                let first = first.get_or_insert_with(|| Arc::clone(&groups));
                let counts = groups.iter().zip(&**first).map(|(now, before)| {
                    let followers = now.followers.iter();
                    followers.filter(|follower| follower.matched >= before.applied).count()
                });
                copies.send_replace(counts.min().unwrap_or(0).max(guaranteed(&groups)));
            }

            sleep(pause).await;
            pause = (pause * 2).min(WAIT_PAUSE_MAX);
        }
    }

    /// The statistics of the last `INFO`, for scripts, which can't wait.
    pub(super) fn last_statistics(&self) -> Option<Arc<[GroupStatistics]>> {
        let (read_at, groups) = self.samples.groups.lock().clone()?;
        if read_at.elapsed() < STATISTICS_LIFETIME { Some(groups) } else { None }
    }

    /// Looks for a change of the settings that another node has just made. If that fails, the
    /// groups report it soon.
    pub(super) async fn refresh_settings(&self, timeout: Duration) {
        if self.kv.ready().ready {
            Box::pin(self.kv.read_settings(Deadline::after(timeout))).await.ok();
        }
    }

    /// The statistics for a port, unless the leaders are not ready or take too long.
    async fn statistics_if_quick(
        &self,
        endpoint: &ClientEndpoint,
    ) -> Option<Arc<[GroupStatistics]>> {
        if let Some(replica) = &endpoint.replica {
            return self.shard_statistics(replica).await;
        }
        if self.kv.ready().reason.is_some() {
            return None;
        }
        self.statistics(Deadline::after(distance::timeout(STATISTICS_TIMEOUT))).await.ok()
    }

    /// The statistics of a replica's group, with the cluster ports of its followers.
    async fn shard_statistics(&self, replica: &str) -> Option<Arc<[GroupStatistics]>> {
        let deadline = Deadline::after(distance::timeout(STATISTICS_TIMEOUT));
        let found = self.kv.scan_shard(replica, statistics_scan(), deadline).await;
        let Ok(Found::Statistics(mut groups)) = found else { return None };
        self.announce_followers(&mut groups, &self.kv.shards());
        Some(groups.into())
    }

    /// Replaces the URLs of followers by the addresses for clients: the cluster ports among
    /// `shards`, or else main ports.
    fn announce_followers(&self, groups: &mut [GroupStatistics], shards: &[Shard]) {
        for Follower { url, .. } in groups.iter_mut().flat_map(|group| &mut group.followers) {
            let mut members = shards.iter().flat_map(|shard| &shard.members);
            let member = members.find(|member| *member.url == **url);
            let (host, main_port) = self.kv.client_address(url);
            let port = member.and_then(|member| member.cluster_port).unwrap_or(main_port);
            *url = format!("{host}:{port}");
        }
    }

    /// Reads the statistics of all groups, and keeps them for [`Self::last_statistics`].
    async fn statistics(&self, deadline: Deadline) -> Result<Arc<[GroupStatistics]>, Error> {
        let Found::Statistics(mut groups) = self.kv.scan(statistics_scan(), deadline).await?.found
        else {
            return Err(Error::unavailable("the reply does not match the request"));
        };
        self.announce_followers(&mut groups, &[]);

        let mut last = self.samples.groups.lock();
        let (_, groups) = last.insert((host::now(), groups.into()));
        Ok(Arc::clone(groups))
    }

    fn server_fields(&self, endpoint: Option<&ClientEndpoint>) -> InfoFields {
        let uptime = self.node.started.elapsed().as_secs();
        let main_port = self.node.advertising.options.main_port;
        fields![
            "redis_version": REDIS_VERSION,
            // Parsers expect it. As in a Redis release, it is not known.
            "redis_git_sha1": "00000000",
            "server_name": "sagedb",
            "sagedb_version": program::version(),
            "redis_mode": endpoint.map_or("standalone", ClientEndpoint::mode),
            "os": std::env::consts::OS,
            "arch_bits": usize::BITS,
            "process_id": std::process::id(),
            "run_id": self.run_id,
            "tcp_port": endpoint.map_or(main_port, |endpoint| endpoint.local.port()),
            "uptime_in_seconds": uptime,
            "uptime_in_days": uptime / (24 * 60 * 60),
            "availability_zone": self.node.advertising.options.zone.as_deref().unwrap_or_default(),
        ]
    }

    fn cluster_fields(&self, endpoint: Option<&ClientEndpoint>) -> InfoFields {
        let is_cluster = endpoint.is_some_and(|endpoint| endpoint.replica.is_some());
        let mut fields = fields![
            "cluster_enabled": u8::from(is_cluster),
            "sagedb_isolated": u8::from(self.is_isolated()),
        ];
        if let Some((port, _)) = self.node.advertising.options.cluster_ports.first() {
            fields.extend(fields!["sagedb_first_shard_port": port]);
        }
        fields
    }

    fn sentinel_fields(&self, endpoint: &ClientEndpoint) -> InfoFields {
        let masters = self.node.advertising.master_summaries(&self.kv, endpoint);
        let mut fields = fields![
            "sentinel_masters": masters.len(),
            "sentinel_tilt": 0,
            "sentinel_tilt_since_seconds": "-1",
            "sentinel_total_tilt": 0,
            "sentinel_running_scripts": 0,
            "sentinel_scripts_queue_length": 0,
            "sentinel_simulate_failure_flags": 0,
        ];

        for (at, summary) in masters.into_iter().enumerate() {
            fields.push((format!("master{at}"), summary));
        }
        fields
    }

    fn client_fields(&self) -> InfoFields {
        let clients = self.clients.lock();
        fields![
            "connected_clients": clients.len(),
            "maxclients": (self.options.statistics)().clients_max,
            "blocked_clients": clients.values().filter(|client| client.unblock.is_some()).count(),
            "pubsub_clients": clients.values().filter(|client| client.is_subscribed).count(),
            "tracking_clients": clients.values().filter(|client| client.is_tracking).count(),
        ]
    }

    fn memory_fields(&self) -> InfoFields {
        let max = self.kv.memory(None).max;
        let [pending_frees, frees] = keyspace::lazy_frees();
        let policy = self.kv.settings().memory_policy();
        let used = used_memory();
        let peak = peak_memory(used);
        let dataset = footprint::total().min(used);
        let resident = resident_memory();

        let mut fields = Vec::new();
        for (name, bytes) in [
            ("used_memory", Some(used)),
            ("used_memory_rss", resident),
            ("used_memory_peak", Some(peak)),
            ("total_system_memory", *SYSTEM_MEMORY),
            ("maxmemory", Some(max)),
        ] {
            let Some(bytes) = bytes else { continue };
            fields.push((name.to_owned(), bytes.to_string()));
            fields.push((format!("{name}_human"), human(bytes)));
        }

        if let Some(resident) = resident {
            fields.extend(fields![
                "mem_fragmentation_ratio": ratio(resident, used),
                "mem_fragmentation_bytes": i128::from(resident) - i128::from(used),
            ]);
        }
        fields.extend(fields![
            "used_memory_peak_perc": percentage(used, peak),
            "used_memory_overhead": used - dataset,
            "used_memory_dataset": dataset,
            "used_memory_dataset_perc": percentage(dataset, used),
            "mem_allocator": "mimalloc",
            "maxmemory_policy": policy.name(),
            "number_of_cached_scripts": self.node.scripts.lock().count(),
            "lazyfree_pending_objects": pending_frees,
            "lazyfreed_objects": frees.saturating_sub(self.activity.earlier_frees.load(Relaxed)),
        ]);
        fields
    }

    fn persistence_fields(&self) -> InfoFields {
        let mut done = 0;
        let mut total = 0;
        for step in self.options.load_meters.values().filter_map(LoadMeter::status) {
            done += step.done_bytes;
            total += step.total_bytes;
        }

        // The logs and snapshots of the replicas are the append-only file. A replica that meets any
        // other error of its disk ends the process.
        let disks = (self.options.statistics)();
        let status = if disks.has_full_disk { "err" } else { "ok" };
        let mut fields = fields![
            "loading": u8::from(self.is_loading()),
            "aof_enabled": 1,
            "aof_rewrite_in_progress": u8::from(disks.is_taking_snapshot),
            "aof_rewrite_scheduled": 0,
            "aof_last_bgrewrite_status": status,
            "aof_last_write_status": status,
            "aof_current_size": disks.snapshot_bytes + disks.log_bytes,
            "aof_base_size": disks.snapshot_bytes,
            "aof_delayed_fsync": 0,
        ];

        let saves = self.saves().ok().map(|saves| saves.status());
        let SaveStatus { is_in_progress, has_failed, count, last_duration, .. } =
            saves.unwrap_or_default();
        fields.extend(fields![
            "rdb_bgsave_in_progress": u8::from(is_in_progress),
            "rdb_last_bgsave_status": if has_failed { "err" } else { "ok" },
            "rdb_last_bgsave_time_sec": last_duration.map_or(-1, |took| took.as_secs().cast_signed()),
            "rdb_saves": count,
        ]);
        if let Some(SaveStatus { last_save, .. }) = saves {
            fields.extend(fields!["rdb_last_save_time": last_save]);
        }

        if let Some(hundredths) = (done * 10_000).checked_div(total) {
            fields.extend(fields![
                "loading_total_bytes": total,
                "loading_loaded_bytes": done,
                "loading_loaded_perc": format!("{}.{:02}", hundredths / 100, hundredths % 100)
            ]);
        }
        fields
    }

    fn stats_fields(
        &self,
        endpoint: Option<&ClientEndpoint>,
        groups: Option<&[GroupStatistics]>,
    ) -> InfoFields {
        let shard = endpoint.and_then(|endpoint| self.kv.local_shard(endpoint.replica.as_ref()?));
        let [commands, errors] = self.activity.totals();
        let rate = self.samples.commands.lock().front().and_then(|(at, before)| {
            (u128::from(commands.saturating_sub(*before)) * 1000)
                .checked_div(at.elapsed().as_millis())
        });
        let [channels, patterns] = self.broker.counts();
        let [tracked_keys, tracked_reads, tracked_prefixes] = self.broker.tracking.counts();
        let denied = denials::LOG.lock().counts;
        let process = (self.options.statistics)();

        let mut fields = fields![
            "total_connections_received": self.last_client.load(Relaxed),
            "total_commands_processed": commands,
            "instantaneous_ops_per_sec": rate.unwrap_or(0),
            "total_net_input_bytes": process.received_bytes,
            "total_net_output_bytes": process.sent_bytes,
            "rejected_connections": process.rejected_clients,
            "total_error_replies": errors,
            "acl_access_denied_auth": denied[DenialReason::Auth as usize],
            "acl_access_denied_cmd": denied[DenialReason::Command as usize],
            "acl_access_denied_key": denied[DenialReason::Key as usize],
            "acl_access_denied_channel": denied[DenialReason::Channel as usize],
            "sagedb_forwarded_commands": self.forwarded.load(Relaxed),
            "pubsub_channels": channels,
            "pubsub_patterns": patterns,
            "tracking_total_keys": tracked_keys,
            "tracking_total_items": tracked_reads,
            "tracking_total_prefixes": tracked_prefixes,
            "evicted_keys": self.kv.memory(shard.map(|shard| shard.group)).evicted_keys,
        ];

        if let Some(groups) = groups {
            // Lookups are counted per process, so a process that leads several groups counts once.
            let processes: SmallMap<_, _> =
                groups.iter().map(|group| (group.lookups.process, group.lookups)).collect();
            fields.extend(fields![
                "expired_keys": sum(groups.iter().map(|group| group.expired_keys)),
                "keyspace_hits": sum(processes.values().map(|lookups| lookups.hits)),
                "keyspace_misses": sum(processes.values().map(|lookups| lookups.misses)),
            ]);
        }
        fields
    }
}

/// The CPU time of this process, in seconds.
fn cpu_fields() -> Option<InfoFields> {
    let cpu = cpu_time()?;
    let [user, system] = [cpu.user, cpu.system].map(|time| format!("{:.6}", time.as_secs_f64()));
    Some(fields!["used_cpu_sys": system, "used_cpu_user": user])
}

fn module_fields() -> InfoFields {
    let fields = MODULES.iter().map(|Module { name, version, .. }| {
        let value =
            format!("name={name},ver={version},api=1,filters=0,usedby=[],using=[],options=[]");
        ("module".to_owned(), value)
    });
    fields.collect()
}

/// Whether a call of `INFO` asks for a section.
fn is_wanted(call: &LocalCall<'_>, section: &str) -> bool {
    let is_given = |name| (1..call.args.len()).any(|at| call.is(at, name));
    let wants_default = call.args.len() == 1 || is_given("default");
    [section, "all", "everything"].into_iter().any(is_given)
        || (wants_default && !LONG_SECTIONS.contains(&section))
}

fn used_memory() -> u64 {
    heap::bytes_in_use().max(footprint::total())
}

/// The highest use of memory so far. The current `used` can exceed the allocator's count, because
/// copies of a key share their memory.
fn peak_memory(used: u64) -> u64 {
    static REPORTED: AtomicU64 = AtomicU64::new(0);
    REPORTED.fetch_max(used, Relaxed).max(used).max(heap::peak_bytes())
}

/// A quotient with two decimals.
fn ratio(dividend: u64, divisor: u64) -> String {
    let hundredths = dividend.saturating_mul(100) / divisor.max(1);
    format!("{}.{:02}", hundredths / 100, hundredths % 100)
}

fn percentage(share: u64, total: u64) -> String {
    ratio(share.saturating_mul(100), total) + "%"
}

fn sum(numbers: impl Iterator<Item = u64>) -> u64 {
    numbers.fold(0, u64::saturating_add)
}

/// The group with the fewest connected followers. It stands for the cluster.
fn weakest(groups: &[GroupStatistics]) -> Option<&GroupStatistics> {
    groups.iter().min_by_key(|group| group.followers.len())
}

fn statistics_scan() -> Scan {
    Scan { span: Span::default(), want: Want::Statistics, consistency: Consistency::Linearizable }
}

fn replica_fields((host, port): &(String, u16), groups: Option<&[GroupStatistics]>) -> InfoFields {
    let link = if groups.is_some() { "up" } else { "down" };
    fields!["role": "slave", "master_host": host, "master_port": port, "master_link_status": link]
}

/// `INFO replication` of a master. Offsets count the entries of the log, not bytes.
fn replication_fields(groups: Option<&[GroupStatistics]>) -> InfoFields {
    let mut fields = fields!["role": "master"];
    if let Some(GroupStatistics { followers, applied, .. }) = groups.and_then(weakest) {
        fields.extend(fields!["connected_slaves": followers.len()]);
        for (at, Follower { url, matched, silent_ms }) in followers.iter().enumerate() {
            let (host, port) = host_and_port(url);
            let offset = matched.min(applied);
            let lag = silent_ms / 1000;
            fields.push((
                format!("slave{at}"),
                format!("ip={host},port={port},state=online,offset={offset},lag={lag}"),
            ));
        }
        fields.extend(fields!["master_repl_offset": applied]);
    }
    fields
}

/// Parsers expect `avg_ttl`. As in Redis, 0 means that it isn't known.
fn keyspace_fields(groups: &[GroupStatistics]) -> InfoFields {
    let mut fields = Vec::new();
    for database in 0..usize::from(DATABASES) {
        let counts = || groups.iter().map(|group| group.databases[database]);
        let keys = sum(counts().map(|count| count.keys));
        let expiring = sum(counts().map(|count| count.expiring));
        if keys > 0 {
            let value = format!("keys={keys},expires={},avg_ttl=0", expiring.min(keys));
            fields.push((format!("db{database}"), value));
        }
    }
    fields
}

/// A size as Redis shows it: `1.50M`.
fn human(bytes: u64) -> String {
    let Some(unit) = (1..=5_usize).rev().find(|unit| bytes >> (10 * unit) > 0) else {
        return format!("{bytes}B");
    };
    let hundredths = (u128::from(bytes) * 100) >> (10 * unit);
    format!("{}.{:02}{}", hundredths / 100, hundredths % 100, char::from(b"BKMGTP"[unit]))
}
