//! `jepsen replace`: destroys one shard after the other under load, and replaces it from the
//! archive.
//!
//! A replacement loses the newest writes on purpose, so the other workloads can't judge it. Here,
//! clients append unique numbers to lists, alone or in cross-shard transactions. An append returns
//! the list's length, so it is an increment that can be identified. [`check`] has the rules.

mod check;

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use checker::event::Stage;
use checker::names::group_name;
use clap::Args;
use rand::rngs::StdRng;
use rand::seq::index::sample;
use rand::{RngExt, SeedableRng};
use redis::{Value, cmd, from_redis_value};
use sagedb_client::Client;
use sagedb_client::types::clock::{Clock, SystemClock};
use tokio::process::Command;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use self::check::{Append, FinalList, Loss};
use crate::client::{Outcome, RedisClient, Servers};
use crate::cluster::{Cluster, Layout, Programs};
use crate::model::results::Verdict;
use crate::model::setup::Setup;
use crate::run::options::Options;
use crate::run::program::{self, SAGE};
use crate::run::summary::say;
use crate::run::{START_MAX, create_folder, delete_data};

/// The number of lists in each round.
const LISTS: usize = 12;
/// Long enough for a restore point that has some of the round's writes.
const BEFORE_LOSS: Duration = Duration::from_secs(5);
const AFTER_REPLACEMENT: Duration = Duration::from_secs(2);
/// The longest time before an interrupted command is killed, in milliseconds.
const INTERRUPTION_MS_MAX: u64 = 1500;
const APPEND_TO_ALL: &str = "local n = {} for i, key in ipairs(KEYS) do n[i] = redis.call('RPUSH', key, ARGV[1]) end return n";

#[derive(Debug, Args)]
pub(crate) struct ReplaceOptions {
    /// How many shards are destroyed. The first one is the home shard.
    #[arg(long, default_value_t = 10)]
    rounds: usize,
    #[command(flatten)]
    run: Options,
}

struct Scenario {
    cluster: Cluster,
    servers: Servers,
    program: PathBuf,
    archive: PathBuf,
    clients: usize,
    rng: StdRng,
    /// The names and the contents of the lists of earlier rounds.
    earlier: Vec<(String, Vec<u64>)>,
}

pub(crate) async fn run(ReplaceOptions { rounds, run }: ReplaceOptions) -> Result<Verdict> {
    // A node would have replicas of all shards.
    let setup = Setup { coordinators: run.setup.coordinators.or(Some(2)), ..run.setup };
    ensure!(setup.groups > 1 && !setup.tls, "this needs several groups, and no --tls");
    let folder = create_folder(&run.out, "replace", setup.seed)?;
    say(&format!("seed {}\n{}", setup.seed, folder.display()));

    let mut scenario = Scenario::start(&setup, run.sage.as_deref(), &folder).await?;
    for round in 0..rounds {
        let problems = scenario.round(round).await?;
        if !problems.is_empty() {
            say(&format!("anomalies:\n{}", problems.join("\n")));
            return Ok(Verdict::Anomaly);
        }
    }

    drop(scenario);
    if !run.keep {
        delete_data(&folder)?;
    }
    say("valid");
    Ok(Verdict::Valid)
}

impl Scenario {
    async fn start(setup: &Setup, sage: Option<&Path>, folder: &Path) -> Result<Self> {
        let program = program::find(sage, SAGE)?;
        let directory = folder.join("servers");
        let archive = directory.join("archive");
        std::fs::create_dir_all(&archive)?;

        let variables =
            [("SAGE_VERIFY", "1".into()), ("SAGE_ARCHIVE", archive.display().to_string())];
        let environment = variables.map(|(name, value)| (name.to_owned(), value));
        let programs = Programs { usual: program.clone(), new: None };
        let layout = Layout::new(setup);
        let cluster =
            Cluster::start(setup, layout, programs, &directory, |_, _| Ok(environment.to_vec()))?;
        cluster.until_ready(cluster.layout.all(), START_MAX).await?;

        let servers = cluster.servers();
        let rng = StdRng::seed_from_u64(setup.seed);
        let clients = setup.clients.into();
        Ok(Self { cluster, servers, program, archive, clients, rng, earlier: Vec::new() })
    }

    /// Destroys and replaces one shard. Returns what is wrong afterwards.
    async fn round(&mut self, round: usize) -> Result<Vec<String>> {
        let group = round % self.cluster.layout.groups();
        let names: Arc<[String]> = (0..LISTS).map(|list| format!("{round}-{list}")).collect();
        let begun_ms = SystemClock.now_ms();

        let stop = Arc::new(AtomicBool::new(false));
        let numbers = Arc::new(AtomicU64::new(0));
        let mut clients = JoinSet::new();
        for server in self.servers.coordinators.iter().cycle().take(self.clients) {
            let client = RedisClient::new(server, &self.servers.access)?;
            let rng = StdRng::from_rng(&mut self.rng);
            let shared = (Arc::clone(&names), Arc::clone(&numbers), Arc::clone(&stop));
            clients.spawn(async move {
                keep_appending(client, rng, &shared.0, &shared.1, &shared.2).await
            });
        }

        sleep(BEFORE_LOSS).await;
        let destroyed_ms = self.destroy(group, round % 2 == 1)?;
        let restored_ms = self.replace(group).await?;
        ensure!(restored_ms > begun_ms, "the archive has no write of this round");
        sleep(AFTER_REPLACEMENT).await;

        stop.store(true, Relaxed);
        let appends = clients.join_all().await.into_iter().collect::<Result<Vec<_>>>()?.concat();
        let lists = self.read_lists(&names, group).await?;
        let mut problems = check::check(&appends, &lists, Loss { restored_ms, destroyed_ms });

        for (name, numbers) in &self.earlier {
            if self.read(name).await? != *numbers {
                problems.push(format!("{name}: it has changed since its round"));
            }
        }
        problems.extend(self.cluster.crashed());
        self.earlier.extend(lists.into_iter().map(|list| (list.name, list.numbers)));

        let count = |stage| appends.iter().filter(|append| append.stage == stage).count();
        say(&format!(
            "{}: {} ok, {} failed, {} unknown; restored as of {} ms before the loss",
            group_name(group),
            count(Stage::Ok),
            count(Stage::Fail),
            count(Stage::Info),
            destroyed_ms.saturating_sub(restored_ms)
        ));
        Ok(problems)
    }

    /// Kills all replicas of a group, and starts them without data. Returns a time after their last
    /// reply. A coordinator that dies with them leaves transactions in doubt.
    fn destroy(&self, group: usize, with_coordinator: bool) -> Result<u64> {
        let layout = &self.cluster.layout;
        let coordinator = layout.coordinators().skip(1).take(with_coordinator.into());
        for process in layout.group(group).chain(coordinator) {
            self.cluster.kill(process);
        }
        let destroyed_ms = SystemClock.now_ms();

        for process in layout.group(group) {
            std::fs::remove_dir_all(self.cluster.data(process))?;
        }
        self.cluster.resume_all()?;
        Ok(destroyed_ms)
    }

    /// Runs `sage ring replace`, kills it, and runs it again. Returns the time that it has printed.
    async fn replace(&mut self, group: usize) -> Result<u64> {
        let mut command = Command::new(&self.program);
        command.args(["ring", "replace", &group_name(group), "--yes", "--from"]);
        command.arg(&self.archive).args(["--url", &self.servers.coordinators[0].url]);
        command.stdout(Stdio::null()).kill_on_drop(true);

        let log = self.archive.with_file_name("replace.log");
        let limit = Duration::from_millis(self.rng.random_range(0..INTERRUPTION_MS_MAX));
        std::fs::write(&log, "")?;
        for limit in [limit, START_MAX] {
            let stderr = std::fs::File::options().append(true).open(&log)?;
            let running = command.stderr(stderr).spawn()?.wait_with_output();
            let Ok(output) = timeout(limit, running).await else { continue };

            // The first run may have been killed after its last step, so look at what both have
            // said.
            let said = std::fs::read_to_string(&log)?;
            ensure!(output?.status.success(), "sage ring replace has failed: {said}");
            let time = said.split("go back to ").last().and_then(|rest| rest.split(' ').next());
            let time = chrono::DateTime::parse_from_rfc3339(time.unwrap_or_default());
            return Ok(time.with_context(|| said.clone())?.timestamp_millis().try_into()?);
        }
        bail!("sage ring replace has not ended in time")
    }

    async fn read_lists(&self, names: &[String], lost: usize) -> Result<Vec<FinalList>> {
        let router = Client::new([&*self.servers.coordinators[0].url])?;
        let mut lists = Vec::new();
        for name in names {
            let was_lost = router.route(name).await?.shard == group_name(lost);
            lists.push(FinalList { name: name.clone(), numbers: self.read(name).await?, was_lost });
        }
        Ok(lists)
    }

    async fn read(&self, name: &str) -> Result<Vec<u64>> {
        let mut client = RedisClient::new(&self.servers.coordinators[0], &self.servers.access)?;
        match client.command(cmd("LRANGE").arg((name, 0, -1)).take(), false).await {
            Ok(reply) => Ok(from_redis_value(reply)?),
            Err(outcome) => bail!("{name} can't be read: {outcome:?}"),
        }
    }
}

/// Appends to one list, or to three, until `stop` is set.
async fn keep_appending(
    mut client: RedisClient,
    mut rng: StdRng,
    names: &[String],
    numbers: &AtomicU64,
    stop: &AtomicBool,
) -> Result<Vec<Append>> {
    let mut appends = Vec::new();
    while !stop.load(Relaxed) {
        let number = numbers.fetch_add(1, Relaxed);
        let count = if rng.random_bool(0.5) { 1 } else { 3 };
        let lists = sample(&mut rng, LISTS, count).into_vec();
        let keys: Vec<&String> = lists.iter().map(|list| &names[*list]).collect();

        let invoked_ms = SystemClock.now_ms();
        let script = cmd("EVAL").arg((APPEND_TO_ALL, count, keys, number)).take();
        let (stage, lengths) = match client.command(script, true).await {
            Ok(reply @ Value::Array(_)) => (Stage::Ok, from_redis_value(reply)?),
            Err(Outcome::Failed(_)) => (Stage::Fail, Vec::new()),
            Err(Outcome::Unknown(_)) => (Stage::Info, Vec::new()),
            other => bail!("an append has the reply {other:?}"),
        };
        let completed_ms = SystemClock.now_ms();
        appends.push(Append { number, lists, stage, lengths, invoked_ms, completed_ms });

        if stage != Stage::Ok {
            sleep(Duration::from_millis(20)).await;
        }
    }
    Ok(appends)
}
