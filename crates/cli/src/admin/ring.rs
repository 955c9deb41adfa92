//! `sage ring`: the groups of the ring, and changes of them.

use std::cmp::Reverse;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use clap::{Args, Subcommand};
use futures::future::BoxFuture;
use sagedb_client::{Client, ClientError};
use sagedb_types::http::ring::{RingBody, RingChange, RingMove, ShardingAdvice};
use sagedb_types::ring::colocation::ColocationRule;
use tokio::time::{Instant, sleep};

use crate::admin::status::watch;
use crate::args::RemoteArgs;
use crate::output::{Format, complain, end_progress, print_line, show_progress, table};

/// The polling interval during a change.
const PAUSE: Duration = Duration::from_millis(500);

/// The subcommands of `sage ring` that need only a client.
#[expect(missing_docs, reason = "clap would show them instead of the help of each command")]
#[derive(Subcommand, Debug)]
pub enum RingCommand {
    Status(RingStatusArgs),
    Add(RingAddArgs),
    Remove(RingRemoveArgs),
    Colocate(RingColocateArgs),
    UseSlots(RingUseSlotsArgs),
}

/// Keep keys with a common prefix in one shard, without hash tags
///
/// The prefix that a rule matches becomes the hash tag of keys that have none. A * matches as few
/// characters as possible. Rules change only while the ring has one shard, and make it use slots.
/// `sage ring status` suggests some.
#[derive(Args, Debug)]
#[command(after_help = "\
Example: each BullMQ queue in one shard
  sage ring colocate 'bull:*:'")]
pub struct RingColocateArgs {
    /// The pattern of the prefix
    rule: ColocationRule,
    /// Remove the rule instead
    #[arg(long)]
    remove: bool,
    #[command(flatten)]
    remote: RemoteArgs,
}

/// Switch a ring of one shard from SHA-256 to Redis Cluster's slots. No key moves
#[derive(Args, Debug)]
pub struct RingUseSlotsArgs {
    #[command(flatten)]
    remote: RemoteArgs,
}

/// Show what each shard owns, and keys that move
#[derive(Args, Debug)]
pub struct RingStatusArgs {
    /// Show the state again every second, until Ctrl-C
    #[arg(long, short)]
    watch: bool,
    #[command(flatten)]
    remote: RemoteArgs,
}

/// Add shards. They must have formed, and hold no keys
///
/// Colocation rules can be added only while the ring has one shard. So the second shard is refused
/// while known queue libraries have keys without a hash tag or a rule.
#[derive(Args, Debug)]
pub struct RingAddArgs {
    /// The URL of any replica of each new shard
    #[arg(value_name = "URL", required = true, value_delimiter = ',')]
    urls: Vec<String>,
    /// Add the second shard even if a queue library lacks its colocation rule
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    remote: RemoteArgs,
}

/// Move all keys out of a shard, and take it out of the ring
#[derive(Args, Debug)]
pub struct RingRemoveArgs {
    /// The name of the shard
    #[arg(value_name = "NAME")]
    group: String,
    #[command(flatten)]
    remote: RemoteArgs,
}

impl RingCommand {
    /// Executes the command, and prints its result.
    pub fn run(self) -> BoxFuture<'static, anyhow::Result<ExitCode>> {
        Box::pin(self.execute())
    }

    async fn execute(self) -> anyhow::Result<ExitCode> {
        let (change, remote) = match self {
            Self::Status(RingStatusArgs { watch: watches, remote }) => {
                let client = remote.client()?;
                let format = remote.form.output;
                let state = || async { format.render(&client.ring().await?, show) };
                if watches {
                    return watch(format, state).await;
                }
                print_line(&state().await?)?;
                return Ok(ExitCode::SUCCESS);
            }
            Self::Add(RingAddArgs { urls, force, remote }) => {
                let urls = urls.iter().map(|url| remote.peer(url)).collect::<Result<_, _>>()?;
                (RingChange::Add { urls, force }, remote)
            }
            Self::Remove(RingRemoveArgs { group, remote }) => (RingChange::Remove(group), remote),
            Self::Colocate(RingColocateArgs { rule, remove, remote }) => (
                if remove { RingChange::Uncolocate(rule) } else { RingChange::Colocate(rule) },
                remote,
            ),
            Self::UseSlots(RingUseSlotsArgs { remote }) => (RingChange::UseSlots, remote),
        };

        let client = remote.client()?;
        let format = remote.form.output;

        if let RingChange::Remove(name) = &change
            && !client.ring().await?.groups.iter().any(|group| group.name == *name)
        {
            complain(&format!("there is no shard {name} in the ring"), None, format);
            return Ok(ExitCode::FAILURE);
        }
        if let RingChange::Uncolocate(rule) = &change
            && !client.ring().await?.rules.contains(&rule.to_string())
        {
            complain(&format!("the ring has no rule {rule}"), None, format);
            return Ok(ExitCode::FAILURE);
        }

        if matches!(change, RingChange::Add { .. })
            && let Some(advice) = client.ring().await?.advice
            && advice.cross_shard > 0
        {
            tracing::warn!("{}", show_prediction(&advice));
        }

        let ring = complete(&client, &change, &remote).await?;
        format.print(&ring, show)?;
        Ok(ExitCode::SUCCESS)
    }
}

/// Requests a change and shows its progress until it is complete.
async fn complete(
    client: &Client,
    change: &RingChange,
    remote: &RemoteArgs,
) -> anyhow::Result<RingBody> {
    let begun = Instant::now();
    let mut heard = Instant::now();

    // Requested only once: other operators may request another change meanwhile.
    let first = client.change_ring(change).await?;
    let epoch = first.epoch;
    let all = left(&first);

    let mut least = 1.0;
    let mut shown = String::new();
    let mut ring = Ok::<_, ClientError>(first);
    loop {
        let progress = match ring {
            Ok(ring) if ring.done && ring.epoch >= epoch => {
                end_progress();
                return Ok(ring);
            }
            Ok(ring) => {
                heard = Instant::now();
                // The number of keys is an estimate, which must not make the progress go back.
                least = (left(&ring) / all).min(least);
                progress(&ring, least, begun.elapsed())
            }
            // A server that restarts, or a group without a leader.
            Err(error) if heard.elapsed() < remote.timeout() && error.is_transient() => {
                error.to_string()
            }
            Err(error) => {
                end_progress();
                let hint = "the change goes on in the cluster; see sage ring status";
                return Err(error).context(hint);
            }
        };

        if progress != shown && remote.form.output == Format::Text {
            show_progress(&progress);
            shown = progress;
        }

        sleep(PAUSE).await;
        ring = client.ring().await;
    }
}

/// The share of the ring that has still to move.
fn left(ring: &RingBody) -> f64 {
    let missing =
        ring.groups.iter().map(|group| (group.planned - group.share.unwrap_or(0.0)).max(0.0));
    let copied = ring.moves.iter().map(|moving| moving.share * part(moving.keys, moving.total));
    missing.sum::<f64>() - copied.sum::<f64>()
}

/// `keys` as a fraction of `total`, to the thousandth.
fn part(keys: u64, total: u64) -> f64 {
    let thousandths = u128::from(keys) * 1000 / u128::from(total.max(1));
    f64::from(u32::try_from(thousandths).unwrap_or(1000)) / 1000.0
}

/// One line about a change, of which this fraction is left after `elapsed`.
fn progress(ring: &RingBody, left: f64, elapsed: Duration) -> String {
    let mut parts = vec![format!("{:.0}% done", (1.0 - left).clamp(0.0, 1.0) * 100.0)];
    if left > 0.0 && left < 0.99 && ring.waiting.is_none() {
        let seconds = elapsed.as_secs_f64() * left / (1.0 - left);
        parts.push(format!("about {seconds:.0} s left"));
    }
    parts.extend(ring.moves.iter().map(show_move));
    parts.extend(show_waiting(ring));
    parts.join("; ")
}

fn show_waiting(ring: &RingBody) -> Option<String> {
    ring.waiting.as_ref().map(|waiting| format!("waiting for {waiting}"))
}

fn show_move(it: &RingMove) -> String {
    format!("{} to {}: {} of {} keys", it.from, it.to, it.keys, it.total)
}

fn show(ring: &RingBody) -> String {
    let mut rows = vec![["SHARD", "OWNS", "SHOULD OWN", "KEYS", ""].map(str::to_owned).to_vec()];
    rows.extend(ring.groups.iter().map(|group| {
        let percent = |share: f64| format!("{:.1}%", share * 100.0);
        let keys = group.keys.map_or_else(|| "no response".into(), |keys| keys.to_string());
        let leaving = if group.leaving { "leaving" } else { "" };
        vec![
            group.name.clone(),
            group.share.map_or_else(|| "unknown".into(), percent),
            percent(group.planned),
            keys,
            leaving.to_owned(),
        ]
    }));

    let moves = ring.moves.iter().map(|moving| format!("moving from {}", show_move(moving)));
    let mut lines = vec![table(&rows), format!("partitioner: {}", ring.partitioner)];
    lines.extend(ring.rules.iter().map(|rule| format!("colocation rule: {rule}")));
    lines.extend(moves.chain(show_waiting(ring)));
    lines.extend(ring.advice.iter().flat_map(show_advice));
    lines.join("\n")
}

fn percent_of_sample(advice: &ShardingAdvice, writes: u32) -> u64 {
    (u64::from(writes) * 100).div_ceil(u64::from(advice.sampled).max(1))
}

fn show_prediction(advice: &ShardingAdvice) -> String {
    format!(
        "with more shards, up to {}% of recent writes would be cross-shard ({} sampled)",
        percent_of_sample(advice, advice.cross_shard),
        advice.sampled
    )
}

fn show_advice(advice: &ShardingAdvice) -> Vec<String> {
    let mut lines = Vec::new();
    for (library, rule) in &advice.queues {
        lines.push(format!("before a second shard, {library} needs: sage ring colocate '{rule}'"));
    }
    for rule in &advice.conflicts {
        lines.push(format!(
            "the rule {rule} would split a queue: sage ring colocate --remove '{rule}'"
        ));
    }
    if advice.sampled > 0 {
        lines.push(show_prediction(advice));
    }

    // A rule with a quote would break the quoting of the suggested command.
    let mut suggestions: Vec<_> =
        advice.suggestions.iter().filter(|(rule, _)| !rule.contains('\'')).collect();
    suggestions.sort_by_key(|(_, count)| Reverse(**count));
    for (rule, count) in suggestions {
        lines.push(format!(
            "  sage ring colocate '{rule}'  # keeps {}% in one shard",
            percent_of_sample(advice, *count)
        ));
    }
    lines
}
