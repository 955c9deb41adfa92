//! `sage member` lists and changes the members of groups. `sage cluster` changes all groups.

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::bail;
use clap::{Args, Subcommand};
use futures::future::join_all;
use sagedb_client::{Client, ClientError};
use sagedb_types::http::ReplicaStatus;
use sagedb_types::http::members::{ChangeBody, MemberBody, MemberChange, SILENT};
use sagedb_types::url::node_of;
use tokio::time::{Instant, sleep};

use crate::admin::status::role;
use crate::args::RemoteArgs;
use crate::output::{Format, complain, end_progress, or_dash, remark, show_progress, table};

/// The pause between two steps of a change.
const PAUSE: Duration = Duration::from_millis(200);

/// List and change the members of shards
///
/// URL is a node, which has a replica of each shard, or a single replica. A command that is
/// interrupted can be repeated: it goes on where the change is.
#[derive(Args, Debug)]
#[command(after_help = "\
Example: m4 takes the place of m3, which is lost; run the first command on m4
  sage node --join m1:4000,m2:4000 --advertise m4:4000 --insecure
  sage member replace http://m3:4000 http://m4:4000 --url http://m1:4000")]
pub struct MemberArgs {
    #[command(subcommand)]
    command: MemberCommand,
}

#[derive(Subcommand, Debug)]
enum MemberCommand {
    List(ListArgs),
    Add(MemberAddArgs),
    Remove(MemberRemoveArgs),
    Replace(ReplaceArgs),
    Lead(LeadArgs),
}

/// Show who is in which shard
#[derive(Args, Debug)]
struct ListArgs {
    #[command(flatten)]
    remote: RemoteArgs,
}

/// Add a replica to its shard. It gets a vote when it has all data
#[derive(Args, Debug)]
struct MemberAddArgs {
    /// The new node or replica. It must run, with an empty data directory
    #[arg(value_name = "URL")]
    new: String,
    #[command(flatten)]
    change: ChangeArgs,
}

/// Take a replica out of its shard. A leader hands over first
#[derive(Args, Debug)]
struct MemberRemoveArgs {
    /// The node or replica that leaves
    #[arg(value_name = "URL")]
    old: String,
    /// Remove the replica even if the shard could not survive another failure afterwards
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    change: ChangeArgs,
}

/// Put a new replica in the place of another one, which may be lost
#[derive(Args, Debug)]
struct ReplaceArgs {
    /// The node or replica that leaves
    old: String,
    /// The new node or replica. It must run, with an empty data directory
    new: String,
    #[command(flatten)]
    change: ChangeArgs,
}

/// Let a replica lead its shard
///
/// Warns if leadership will move again, because of the leader zones or to balance the nodes.
#[derive(Args, Debug)]
struct LeadArgs {
    /// The node or replica
    #[arg(value_name = "URL")]
    leader: String,
    #[command(flatten)]
    change: ChangeArgs,
}

/// What all changes have in common.
#[derive(Args, Debug)]
struct ChangeArgs {
    /// Change only this shard
    #[arg(long = "shard", value_name = "NAME")]
    group: Option<String>,
    #[command(flatten)]
    remote: RemoteArgs,
}

/// Change all shards at once
#[derive(Args, Debug)]
#[command(after_help = "\
Example: end an upgrade, once all nodes run the new version
  sage cluster finalize --url http://m1:4000")]
pub struct ClusterArgs {
    #[command(subcommand)]
    command: ClusterCommand,
}

#[derive(Subcommand, Debug)]
enum ClusterCommand {
    Finalize(FinalizeArgs),
    StepTime(StepTimeArgs),
}

/// End an upgrade: use all new features. There is no way back to the previous version then
///
/// All replicas must run. If there are users, it needs an admin.
#[derive(Args, Debug)]
struct FinalizeArgs {
    #[command(flatten)]
    remote: RemoteArgs,
}

/// Step the time of shards that are behind the clocks of their machines
///
/// Check the clocks first, and stop the clients that hold locks. The step shortens every time to
/// live, and can't be undone: after a step of 8 hours, a lock that was just taken for an hour is
/// free for another client. A shard steps once most of its clocks have agreed for 30 s. If there
/// are users, it needs an admin.
#[derive(Args, Debug)]
struct StepTimeArgs {
    #[command(flatten)]
    remote: RemoteArgs,
}

impl ClusterArgs {
    pub(crate) async fn run(self) -> anyhow::Result<ExitCode> {
        match self.command {
            ClusterCommand::Finalize(args) => args.run().await,
            ClusterCommand::StepTime(args) => args.run().await,
        }
    }
}

impl StepTimeArgs {
    async fn run(self) -> anyhow::Result<ExitCode> {
        let client = self.remote.client()?;
        remark("a step shortens every time to live by as much as the shard is behind");
        remark(
            "even new locks and sessions can expire at once, and another client can then take such a lock",
        );

        let done = complete(|| client.step_time(), &self.remote).await?;
        let text = "done: no shard is behind the clocks of its machines";
        self.remote.form.output.print(&done, |_| text.to_owned())?;
        Ok(ExitCode::SUCCESS)
    }
}

impl FinalizeArgs {
    async fn run(self) -> anyhow::Result<ExitCode> {
        let Self { remote } = self;
        let client = remote.client()?;
        let format = remote.form.output;

        let cluster = client.cluster().await?;
        let replicas = || cluster.groups.iter().flat_map(|group| &group.replicas);
        let newest = replicas().map(|replica| replica.protocol).max().unwrap_or_default();
        let is_done = replicas().all(|replica| replica.level == newest);

        let step = || client.change_members(&MemberChange::Finalize, None);
        let done = complete(step, &remote).await?;
        format.print(&done, |_| {
            if is_done {
                return format!("nothing to do: all shards use version {newest} of the protocol");
            }
            format!(
                "done: all shards use version {newest} of the protocol, and older programs can't \
                 read their data any more"
            )
        })?;
        Ok(ExitCode::SUCCESS)
    }
}

/// Predicts the handovers that the servers will make by themselves, in their order, from the
/// replicas of each shard.
pub type Forecast = fn(&[Vec<ReplicaStatus>]) -> Vec<LeaderMove>;

/// A handover that a [`Forecast`] expects.
#[derive(Debug)]
pub struct LeaderMove {
    /// The name of the shard.
    pub group: String,
    /// The URL of the next leader.
    pub to: String,
    /// Why, as a clause that follows "because".
    pub reason: String,
}

impl MemberArgs {
    pub(crate) async fn run(self, forecast: Forecast) -> anyhow::Result<ExitCode> {
        let (change, args) = match self.command {
            MemberCommand::List(args) => return list(&args.remote).await,
            MemberCommand::Add(MemberAddArgs { new, change }) => {
                let add = Some(change.remote.peer(&new)?);
                (MemberChange::Voters { add, remove: None, force: false }, change)
            }
            MemberCommand::Remove(MemberRemoveArgs { old, force, change }) => (
                MemberChange::Voters { add: None, remove: Some(change.remote.peer(&old)?), force },
                change,
            ),
            MemberCommand::Replace(ReplaceArgs { old, new, change }) => {
                let add = Some(change.remote.peer(&new)?);
                let remove = Some(change.remote.peer(&old)?);
                (MemberChange::Voters { add, remove, force: false }, change)
            }
            MemberCommand::Lead(LeadArgs { leader, change }) => {
                (MemberChange::Lead(change.remote.peer(&leader)?), change)
            }
        };

        let client = args.remote.client()?;
        let format = args.remote.form.output;
        let mut members = client.members().await?;
        members.retain(|member| args.group.as_ref().is_none_or(|group| member.group == *group));

        let unknown = change.member().filter(|old| !is_member(&members, old));
        // A command that is repeated after a complete replacement must succeed.
        let joined = change.joiner().filter(|new| is_member(&members, new));
        if let (Some(old), None) = (unknown, joined) {
            let group = args.group.map(|group| format!(" of {group}")).unwrap_or_default();
            complain(&format!("{old} is not a member{group}"), None, format);
            return Ok(ExitCode::FAILURE);
        }

        let step = || client.change_members(&change, args.group.as_deref());
        let done = complete(step, &args.remote).await?;
        format.print(&done, |done| {
            // The operator may have confused the URLs, and must not stop the wrong machine.
            if let (Some(old), Some(new)) = (unknown, joined) {
                return format!("nothing to do: {old} is not a member, and {new} already is");
            }
            let groups: Vec<&str> = done.groups.iter().map(|group| &*group.group).collect();
            format!("done: {}", groups.join(", "))
        })?;

        let members = client.members().await?;
        let separate = change.joiner().filter(|url| node_of(url) == *url);
        if let Some(url) = separate
            && format == Format::Text
            && members.iter().any(|member| member.url == url)
        {
            remark(&format!("add {url} to --shards of the coordinators, for their next start"));
        }

        let new = change.joiner().filter(|_| args.group.is_none());
        let left_out = new.and_then(|new| left_out(&members, new));
        for warning in crowded(&members).into_iter().chain(left_out) {
            tracing::warn!("{warning}");
        }

        if matches!(change, MemberChange::Lead(_)) {
            let moves = forecast(&statuses(&client, &members, &args.remote).await);
            for warning in undone(&moves, &done) {
                tracing::warn!("{warning}");
            }
        }
        Ok(ExitCode::SUCCESS)
    }
}

/// The statuses of the replicas that respond, for each shard.
async fn statuses(
    client: &Client,
    members: &[MemberBody],
    remote: &RemoteArgs,
) -> Vec<Vec<ReplicaStatus>> {
    if let Ok(cluster) = client.cluster().await {
        return cluster.groups.into_iter().map(|group| group.replicas).collect();
    }
    // A replica has no /cluster.
    let asked = members
        .iter()
        .map(async |member| remote.client_of(vec![member.url.clone()]).ok()?.status().await.ok());
    vec![join_all(asked).await.into_iter().flatten().collect()]
}

/// A warning for each shard of a change whose leader will not stay.
fn undone(moves: &[LeaderMove], change: &ChangeBody) -> Vec<String> {
    let mut warnings = Vec::new();
    for changed in &change.groups {
        let Some(next) = moves.iter().find(|next| next.group == changed.group) else { continue };
        warnings.push(format!(
            "the leader of {} will move again, to {}, because {}",
            next.group,
            node_of(&next.to),
            next.reason
        ));
    }
    warnings
}

/// Whether a replica, or any replica of a node, is a member.
fn is_member(members: &[MemberBody], url: &str) -> bool {
    let below = format!("{url}/");
    members.iter().any(|member| member.url == url || member.url.starts_with(&below))
}

/// A warning if a new node has no replica of shards that share nodes with those that it has joined:
/// the node that it replaces may have left them before.
fn left_out(members: &[MemberBody], new: &str) -> Option<String> {
    let mut groups: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for member in members {
        groups.entry(&member.group).or_default().insert(node_of(&member.url));
    }

    let (joined, others): (Vec<_>, Vec<_>) =
        groups.into_iter().partition(|(_, nodes)| nodes.contains(new));
    let is_near = |nodes| joined.iter().any(|(_, joined)| !joined.is_disjoint(nodes));
    let left_out = others.iter().filter(|(_, nodes)| is_near(nodes)).map(|(group, _)| *group);
    let left_out: Vec<&str> = left_out.collect();

    (!left_out.is_empty()).then(|| {
        format!(
            "{new} has no replica of {}, unlike nodes that it shares shards with; `sage member add \
             {new}` adds it",
            left_out.join(", ")
        )
    })
}

/// A warning for each shard with most of its replicas in one zone.
fn crowded(members: &[MemberBody]) -> Vec<String> {
    let mut groups: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for member in members.iter().filter(|member| member.role.is_some()) {
        groups.entry(&member.group).or_default().push(member.zone.as_deref().unwrap_or_default());
    }

    let mut warnings = Vec::new();
    for (group, zones) in groups.into_iter().filter(|(_, zones)| zones.len() > 1) {
        let count = |zone: &str| zones.iter().filter(|other| **other == zone).count();
        let majority = zones.iter().find(|zone| !zone.is_empty() && count(zone) > zones.len() / 2);
        if let Some(zone) = majority {
            warnings.push(format!(
                "{group} does not survive the loss of zone {zone}, which has most of it"
            ));
        }
    }
    warnings
}

/// Repeats a change until it is complete, and shows what it waits for.
async fn complete<F: Future<Output = Result<ChangeBody, ClientError>>>(
    step: impl Fn() -> F,
    remote: &RemoteArgs,
) -> anyhow::Result<ChangeBody> {
    let mut shown = String::new();
    let mut heard = Instant::now();
    loop {
        let response = step().await;
        let is_late = heard.elapsed() > remote.timeout();
        let waiting = match response {
            Ok(body) if body.done => {
                end_progress();
                return Ok(body);
            }
            Ok(body) => {
                let groups = body.groups.into_iter();
                let waiting =
                    groups.filter_map(|group| Some(format!("{}: {}", group.group, group.waiting?)));
                let waiting = waiting.collect::<Vec<_>>().join("; ");

                // Data may take long to copy. But if the replica doesn't respond, the URL may be
                // wrong.
                if !waiting.contains(SILENT) {
                    heard = Instant::now();
                } else if is_late {
                    end_progress();
                    bail!("{waiting}; the same command continues the change");
                }
                waiting
            }
            // A leadership transfer, or a server that restarts.
            Err(error) if !is_late && error.is_transient() => error.to_string(),
            Err(error) => return Err(error.into()),
        };

        if waiting != shown && remote.form.output == Format::Text {
            show_progress(&waiting);
            shown = waiting;
        }
        sleep(PAUSE).await;
    }
}

async fn list(remote: &RemoteArgs) -> anyhow::Result<ExitCode> {
    let members = remote.client()?.members().await?;
    remote.form.output.print(&members, |members| {
        let mut rows =
            vec![["SHARD", "MEMBER", "ROLE", "LAG", "ZONE", "VERSION"].map(str::to_owned).to_vec()];
        rows.extend(members.iter().map(row));
        table(&rows)
    })?;
    Ok(ExitCode::SUCCESS)
}

fn row(member: &MemberBody) -> Vec<String> {
    let state = match (&member.unreachable, &member.loading) {
        (Some(reason), _) => format!("unreachable: {reason}"),
        (None, Some(loading)) => loading.to_string(),
        (None, None) => or_dash(member.role.map(role)),
    };
    let lag = or_dash(member.lag_ms.map(|lag_ms| format!("{lag_ms} ms")));
    let zone = or_dash(member.zone.as_ref());
    let version = or_dash(member.version.as_ref());
    vec![member.group.clone(), member.url.clone(), state, lag, zone, version]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(group: &str, node: &str, zone: &str) -> MemberBody {
        MemberBody {
            group: group.into(),
            url: format!("{node}/shards/{group}"),
            node: None,
            role: Some(sagedb_types::http::Role::Follower),
            zone: Some(zone.into()).filter(|zone: &String| !zone.is_empty()),
            version: None,
            lag_ms: None,
            loading: None,
            unreachable: None,
        }
    }

    #[test]
    fn groups_that_a_new_node_has_left_out_are_named() {
        let group = |name, nodes: [&str; 2]| nodes.map(|node| member(name, node, ""));
        let members = [
            group("one", ["http://a:1", "http://b:1"]),
            group("two", ["http://a:1", "http://new:1"]),
            group("elsewhere", ["http://x:1", "http://y:1"]),
        ];
        let warning = left_out(&members.concat(), "http://new:1").expect("a warning");
        assert!(warning.contains("no replica of one, "), "{warning}");
        assert_eq!(left_out(&members.concat(), "http://a:1"), None);
        assert_eq!(left_out(&members.concat(), "http://new:1/shards/two"), None);
    }

    #[test]
    fn a_group_with_most_replicas_in_one_zone_is_named() {
        let member = |group, zone| member(group, "http://a:1", zone);
        let members = [
            [member("spread", "a"), member("spread", "b"), member("spread", "c")],
            [member("crowded", "a"), member("crowded", "b"), member("crowded", "b")],
            [member("unlabelled", ""), member("unlabelled", ""), member("unlabelled", "a")],
        ];
        let warnings = crowded(&members.concat());
        assert!(
            matches!(&warnings[..], [one] if one.contains("crowded") && one.contains("zone b"))
        );
        assert!(crowded(&[member("alone", "a")]).is_empty());
    }
}
