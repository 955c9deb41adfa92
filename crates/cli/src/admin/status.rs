//! `sage status` and `sage route`: the state of the cluster, and where a key is.

use std::cmp::Reverse;
use std::process::ExitCode;
use std::slice::from_ref;
use std::time::Duration;

use clap::Args;
use keyspace::redis::names;
use sagedb_client::{Client, ClientError};
use sagedb_types::http::ring::RecentWrites;
use sagedb_types::http::{
    ClusterBody, GroupBody, Problem, ReplicaStatus, Role, RouteBody, Severity,
};
use sagedb_types::key::Key;
use sagedb_types::url::node_of;
use tokio::time::{Instant, interval, sleep};

use crate::args::RemoteArgs;
use crate::output::{Format, complain, or_dash, print_line, redraw, show_bytes, table};

/// The pause between two states that `--watch` shows.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);
/// From this share of cross-shard transactions on, hash tags are recommended.
const CROSS_SHARD_HINT_PERCENT: u64 = 10;
/// From this round-trip time to a quorum on, the status names `--lease-reads`.
const SLOW_CONFIRMATION_MS: u64 = 5;
const SHOWN_PREFIXES_MAX: usize = 5;

/// A cluster with more shards gets one row for each shard, and shows only the worst problems.
const DETAILED_GROUPS_MAX: usize = 5;
const BRIEF_PROBLEMS_MAX: usize = 3;

const GROUP_COLUMNS: [&str; 6] = ["SHARD", "LEADER", "UP", "KEYS", "MEMORY", "OPS/S"];
const COLUMNS: [&str; 11] = [
    "SHARD", "REPLICA", "ROLE", "TERM", "APPLIED", "LAG", "KEYS", "BYTES", "MEMORY", "ZONE",
    "DISTANCE",
];

/// Show shards, leaders and replicas
///
/// Ask a coordinator for the whole cluster, or a replica for its own shard. Exits with 1 if a shard
/// has no leader or too few replicas for --quorum, or if its writes are stuck. DISTANCE is the
/// round-trip time to the leader. With several shards, it also shows the share of cross-shard
/// transactions at the coordinator that is asked. With --timeout, it waits that long for all shards
/// to serve.
#[derive(Args, Debug)]
#[command(after_help = "\
Example: keep an eye on the cluster, and ask one replica
  sage status --watch
  sage status --url http://127.0.0.1:4101 -o json")]
pub struct StatusArgs {
    /// Show the state again every second, until Ctrl-C
    #[arg(long, short)]
    watch: bool,
    /// Show each replica, even if there are more than five shards
    #[arg(long)]
    replicas: bool,
    #[command(flatten)]
    remote: RemoteArgs,
}

impl StatusArgs {
    pub(crate) async fn run(self) -> anyhow::Result<ExitCode> {
        let client = self.remote.client()?;
        let format = self.remote.form.output;
        if self.watch {
            return watch(format, || async { Ok(state(&client, format, self.replicas).await?.0) })
                .await;
        }

        let deadline = Instant::now() + self.remote.timeout.unwrap_or_default();
        let (text, failures) = loop {
            let (text, failures) = state(&client, format, self.replicas).await?;
            if failures.is_empty() || Instant::now() + WATCH_INTERVAL >= deadline {
                break (text, failures);
            }
            sleep(WATCH_INTERVAL).await;
        };

        print_line(&text)?;
        if failures.is_empty() {
            return Ok(ExitCode::SUCCESS);
        }
        complain(&failures.join("; "), None, format);
        Ok(ExitCode::FAILURE)
    }
}

/// Shows a state every second, until Ctrl-C or until stdout is closed.
pub(crate) async fn watch<F>(format: Format, state: impl Fn() -> F) -> anyhow::Result<ExitCode>
where
    F: Future<Output = anyhow::Result<String>>,
{
    tokio::select! {
        ended = redraw_again(format, state) => ended,
        stopped = tokio::signal::ctrl_c() => Ok(stopped.map(|()| ExitCode::SUCCESS)?),
    }
}

async fn redraw_again<F>(format: Format, state: impl Fn() -> F) -> anyhow::Result<ExitCode>
where
    F: Future<Output = anyhow::Result<String>>,
{
    let mut ticks = interval(WATCH_INTERVAL);
    loop {
        ticks.tick().await;
        let is_read = match state().await {
            Ok(text) => redraw(&text)?,
            // The server may come back.
            Err(error) if format == Format::Text => redraw(&format!("error: {error:#}"))?,
            Err(error) => {
                complain(&format!("{error:#}"), error.downcast_ref(), format);
                true
            }
        };
        if !is_read {
            return Ok(ExitCode::SUCCESS);
        }
    }
}

/// The state of the cluster or replica, and why shards can't serve.
async fn state(
    client: &Client,
    format: Format,
    lists_replicas: bool,
) -> anyhow::Result<(String, Vec<String>)> {
    match client.cluster().await {
        Ok(cluster) => {
            let text = format.render(&cluster, |cluster| show_cluster(cluster, lists_replicas))?;
            let failures = cluster
                .groups
                .iter()
                .filter_map(|group| failure(&group.name, group.leader.as_deref(), &group.replicas));
            Ok((text, failures.collect()))
        }
        // A replica has no /cluster.
        Err(ClientError::Api { status: 404, .. }) => {
            let status = client.status().await?;
            let text = format.render(&status, show_replica)?;
            let name = status.name.as_deref().unwrap_or("this replica");
            let failure = failure(name, status.leader_url.as_deref(), from_ref(&status));
            Ok((text, failure.into_iter().collect()))
        }
        Err(error) => Err(error.into()),
    }
}

/// Why a shard can't serve.
fn failure(name: &str, leader: Option<&str>, replicas: &[ReplicaStatus]) -> Option<String> {
    if leader.is_none() {
        return Some(match replicas.iter().find_map(|replica| replica.forming.as_ref()) {
            Some(reason) => format!("no leader is known for {name}: {reason}"),
            None => format!("no leader is known for {name}"),
        });
    }
    if let Some(refusal) = replicas.iter().find_map(ReplicaStatus::write_refusal) {
        return Some(refusal.to_owned());
    }
    replicas
        .iter()
        .any(ReplicaStatus::writes_are_stuck)
        .then(|| format!("writes to {name} are stuck"))
}

fn replica_rows(groups: &[GroupBody]) -> Vec<Vec<String>> {
    let mut rows = vec![COLUMNS.map(str::to_owned).to_vec()];
    for group in groups {
        for replica in &group.replicas {
            rows.push(row(&group.name, replica));
        }
        for member in &group.unreachable {
            let state = format!("unreachable: {}", member.reason);
            rows.push(vec![group.name.clone(), member.url.clone(), state]);
        }
        if group.leader.is_none() {
            rows.push(vec![group.name.clone(), "-".into(), "no leader known".into()]);
        }
    }
    rows
}

fn group_rows(groups: &[GroupBody]) -> Vec<Vec<String>> {
    let mut rows = vec![GROUP_COLUMNS.map(str::to_owned).to_vec()];
    for group in groups {
        let leader =
            group.replicas.iter().find(|replica| Some(&replica.url) == group.leader.as_ref());
        rows.push(vec![
            group.name.clone(),
            group.leader.as_deref().map_or("no leader known", node_of).to_owned(),
            format!("{}/{}", group.replicas.len(), group.members.len()),
            or_dash(leader.map(|leader| leader.keys)),
            or_dash(leader.map(show_memory)),
            format!("{}{}", group.ops_per_sec, if group.hot { " hot" } else { "" }),
        ]);
        let loading = group.replicas.iter().filter(|replica| replica.loading.is_some());
        rows.extend(loading.map(|replica| row("", replica)));
    }
    rows
}

fn show_cluster(body: &ClusterBody, lists_replicas: bool) -> String {
    let ClusterBody { cluster, epoch, vnodes, recent_writes, archive, problems, groups, .. } = body;
    let size = match groups.len() {
        1 => "1 shard\n".to_owned(),
        count => {
            let vnodes = vnodes.map(|vnodes| format!(", {vnodes} vnodes each")).unwrap_or_default();
            let share = recent_writes.as_ref().map(show_share).unwrap_or_default();
            format!("{count} shards{vnodes}\n{share}")
        }
    };

    let is_replicated = groups.iter().any(|group| group.members.len() > 1);
    let copies = if is_replicated { "" } else { "no replication: each shard has a single copy\n" };

    let is_brief = !lists_replicas && groups.len() > DETAILED_GROUPS_MAX;
    let rows = if is_brief { group_rows(groups) } else { replica_rows(groups) };

    let shown = if is_brief { BRIEF_PROBLEMS_MAX } else { problems.len() };
    let mut notes: Vec<String> = problems.iter().take(shown).map(show_problem).collect();
    if problems.len() > shown {
        notes.push(format!("and {} more problems; see --replicas\n\n", problems.len() - shown));
    }
    for GroupBody { name, ops_per_sec, .. } in groups.iter().filter(|group| group.hot) {
        notes.push(format!("{name} is hot: {ops_per_sec} operations per second\n\n"));
    }
    notes.extend(show_slow_reads(groups.iter().flat_map(|group| &group.replicas)));

    let archive = match archive {
        None => String::new(),
        Some(point) if point.newest.is_none() => "archive: no restore point is confirmed\n".into(),
        Some(point) => {
            let seconds = point.age_ms / 1000;
            format!("archive: the newest restore point is {seconds} s old, as last read back\n")
        }
    };
    format!(
        "cluster {cluster}, epoch {epoch}, {size}{copies}{archive}{}\n{}{}",
        show_moves(groups),
        notes.concat(),
        table(&rows)
    )
}

/// A hint if a leader's reads wait for distant voters.
fn show_slow_reads<'a>(replicas: impl Iterator<Item = &'a ReplicaStatus>) -> Option<String> {
    let leaders = replicas.filter(|replica| replica.role == Role::Leader && replica.confirms_reads);
    let slowest_ms = leaders.filter_map(quorum_round_trip_us).max()? / 1000;
    (slowest_ms >= SLOW_CONFIRMATION_MS).then(|| {
        format!(
            "reads wait up to {slowest_ms} ms for a quorum; --lease-reads avoids that, but relies on \
             the clocks of the machines\n\n"
        )
    })
}

/// The round-trip time from a leader to the farthest voter of its nearest quorum.
fn quorum_round_trip_us(leader: &ReplicaStatus) -> Option<u64> {
    let others = leader.members.iter().filter(|member| member.voter && member.node != leader.node);
    let needed = others.clone().count().div_ceil(2);
    let mut round_trips: Vec<u64> = others.filter_map(|member| member.round_trip_us).collect();
    round_trips.sort_unstable();
    round_trips.get(needed.checked_sub(1)?).copied()
}

/// A line about the keys that have still to move, if there are any.
fn show_moves(groups: &[GroupBody]) -> String {
    let targets: Vec<_> = groups.iter().filter(|group| group.incoming.is_some()).collect();
    let to = match targets[..] {
        [] => return String::new(),
        [target] => target.name.clone(),
        _ => format!("{} shards", targets.len()),
    };

    let percent = 100.0 * targets.iter().filter_map(|target| target.incoming).sum::<f64>();
    format!("keys are moving to {to}: {percent:.1}% of the ring is left; see `sage ring status`\n")
}

/// The share of cross-shard writes, the prefixes of their keys, and a hint if the share is high.
fn show_share(writes: &RecentWrites) -> String {
    let RecentWrites { single_shard, cross_shard, prefixes, .. } = writes;
    let all = single_shard.saturating_add(*cross_shard);
    if all == 0 {
        return String::new();
    }

    let percent = cross_shard.saturating_mul(100).div_ceil(all);
    let mut lines =
        vec![format!("cross-shard writes in the last minute: {percent}% ({cross_shard} of {all})")];

    let mut prefixes = Vec::from_iter(prefixes);
    prefixes.sort_by_key(|(_, count)| Reverse(**count));
    for (prefix, count) in prefixes.into_iter().take(SHOWN_PREFIXES_MAX) {
        let prefix = Key::new(prefix.as_str()).map(|key| names::show(&key)).unwrap_or_default();
        lines.push(format!("  {count} with keys like {}*", prefix.escape_debug()));
    }

    if percent >= CROSS_SHARD_HINT_PERCENT {
        let hint = "Give keys that are used together the same hash tag, as in {user1}:cart.";
        lines.push(format!("These are slow. {hint}"));
    }
    lines.join("\n") + "\n"
}

fn show_problem(problem: &Problem) -> String {
    let Problem { severity, text, cure, .. } = problem;
    let severity = match severity {
        Severity::Critical => "CRITICAL",
        Severity::Warning => "WARNING",
    };
    format!("{severity}: {text}\n{cure}\n\n")
}

fn show_replica(status: &ReplicaStatus) -> String {
    let own = [COLUMNS.map(str::to_owned).to_vec(), row(&or_dash(status.name.as_ref()), status)];
    let mut members = vec![["MEMBER", "NODE", "VOTES", "MATCHED"].map(str::to_owned).to_vec()];
    members.extend(status.members.iter().map(|member| {
        let votes = if member.voter { "yes" } else { "no" };
        vec![member.url.clone(), member.node.to_string(), votes.into(), or_dash(member.matched)]
    }));
    format!("{}\n{}{}", table(&own), table(&members), show_difference(status))
}

/// A warning if the replica's state differs from that of others.
fn show_difference(replica: &ReplicaStatus) -> String {
    replica.differs.map_or_else(String::new, |index| {
        format!("{} DIFFERS FROM OTHER REPLICAS since index {index}; see its log\n", replica.url)
    })
}

fn show_memory(replica: &ReplicaStatus) -> String {
    let used = show_bytes(replica.memory);
    match replica.max_memory.zip(replica.memory_percent()) {
        Some((max, percent)) => format!("{used} ({percent}% of {})", show_bytes(max)),
        None => used,
    }
}

fn row(group: &str, replica: &ReplicaStatus) -> Vec<String> {
    if let Some(loading) = &replica.loading {
        return vec![group.to_owned(), replica.url.clone(), loading.to_string()];
    }

    let leader = replica.members.iter().find(|member| Some(member.node) == replica.leader);
    let distance = leader.and_then(|leader| leader.round_trip_us);
    vec![
        group.to_owned(),
        replica.url.clone(),
        role(replica.role).into(),
        replica.term.to_string(),
        or_dash(replica.applied.map(|id| id.index)),
        or_dash(replica.lag_ms.map(|lag_ms| format!("{lag_ms} ms"))),
        replica.keys.to_string(),
        show_bytes(replica.bytes),
        show_memory(replica),
        or_dash(replica.zone.as_ref()),
        or_dash(distance.map(|us| format!("{}.{} ms", us / 1000, us % 1000 / 100))),
    ]
}

/// A role in one word.
pub(crate) fn role(role: Role) -> &'static str {
    match role {
        Role::Leader => "leader",
        Role::Follower => "follower",
        Role::Candidate => "candidate",
        Role::Learner => "learner",
        Role::Forming => "forming",
    }
}

/// Show which shard has a key
///
/// Also shows the leader and the replicas of the shard. Needs a coordinator. The key need not
/// exist.
#[derive(Args, Debug)]
#[command(after_help = "\
Example: two keys with the same tag are in the same shard
  sage route '{user1}:cart'
  sage route '{user1}:name' -o json")]
pub struct RouteArgs {
    /// The key
    key: String,
    #[command(flatten)]
    remote: RemoteArgs,
}

impl RouteArgs {
    pub(crate) async fn run(self) -> anyhow::Result<ExitCode> {
        let route = self.remote.client()?.route(&self.key).await?;
        self.remote.form.output.print(&route, |route| {
            let RouteBody { shard, url, replicas, hash, epoch, .. } = route;
            let replicas = replicas.join(" ");
            let epoch = epoch.to_string();
            let rows = [
                ("shard", shard),
                ("url", url),
                ("replicas", &replicas),
                ("hash", hash),
                ("epoch", &epoch),
            ];
            table(&rows.map(|(name, value)| vec![name.to_owned(), value.clone()]))
        })?;
        Ok(ExitCode::SUCCESS)
    }
}

#[cfg(test)]
mod tests {
    use sagedb_types::http::MemberStatus;
    use sagedb_types::ids::NodeId;

    use super::*;

    #[test]
    fn only_a_high_share_of_cross_shard_transactions_gets_a_hint() {
        let show = |single_shard, cross_shard| {
            show_share(&RecentWrites { single_shard, cross_shard, ..RecentWrites::default() })
        };
        assert_eq!(show(0, 0), "");
        assert_eq!(show(91, 9), "cross-shard writes in the last minute: 9% (9 of 100)\n");
        assert!(show(90, 10).contains("hash tag"));
    }

    #[test]
    fn leases_are_suggested_only_if_the_nearest_quorum_is_far() {
        let hint = |confirms_reads, round_trips_ms: &[u64]| {
            let member = |(node, ms): (u64, &u64)| MemberStatus {
                node: NodeId(node),
                voter: true,
                round_trip_us: Some(ms * 1000),
                ..MemberStatus::default()
            };
            let members = (0..).zip(round_trips_ms).map(member).collect();
            let role = Role::Leader;
            let leader = ReplicaStatus { role, confirms_reads, members, ..Default::default() };
            show_slow_reads([&leader].into_iter()).unwrap_or_default()
        };
        assert!(hint(true, &[0, 90, 30]).contains("30 ms for a quorum; --lease-reads"));
        assert!(hint(true, &[0, 1, 90, 60, 70]).contains("60 ms"));
        for (confirms, round_trips) in
            [(true, &[0][..]), (true, &[0, 90, 1]), (false, &[0, 90, 90])]
        {
            assert_eq!(hint(confirms, round_trips), "", "{round_trips:?}");
        }
    }
}
