"use strict";

// The present in the Cluster view: what is wrong, the groups with their replicas, and the nodes.

/** A cluster with more groups gets a table instead of cards. */
const CARDS_MAX = 6;
/** During a move, counting visits each key. So only this many are counted exactly. */
const COUNTED_KEYS_MAX = 1_000_000;
const PREFIXES_MAX = 3;
/** The most nodes whose distances are all shown. */
const DISTANCES_MAX = 5;

/** Shows the body of `GET /cluster`. */
async function showCluster({ groups, problems, archive, recent_writes: writes }) {
  const critical = problems.filter(({ severity }) => severity === "critical").length;
  const state = critical ? "critical" : problems.length ? "warning" : "good";
  const size = `${await totalKeys(groups)} in ${plural(groups.length, "shard")}, ${copies(groups)}`;
  const summary = headline(groups, problems);
  byId("health").className = state;
  const details = size + archiveAge(archive) + movingKeys(groups) + crossShardShare(writes);
  show(byId("health"), summary, element("small", {}, details));
  const isLarge = groups.length > CARDS_MAX;
  show(byId("problems"), problems.map(problemItem));
  show(byId("groups"), isLarge ? groupTable(groups) : groups.map(groupCard));
  show(byId("nodes"), nodeTable(groups));
  document.title = problems.length ? `${summary} – SageDB` : "SageDB";
}

function headline(groups, problems) {
  const lost = groups.filter(({ unavailable }) => unavailable).length;
  if (lost === groups.length) return "Unavailable";
  if (lost) return `${lost} of ${groups.length} shards unavailable`;
  return problems.length ? plural(problems.length, "problem") : "All is well";
}

/** The status of the leader, or else of any replica that responds. */
const bestReplica = ({ replicas, leader }) => replicas.find(({ url }) => url === leader) ?? replicas[0];

async function totalKeys(groups) {
  const known = groups.flatMap((group) => bestReplica(group) ?? []);
  const total = known.reduce((sum, { keys }) => sum + keys, 0);
  if (known.length < groups.length) return `at least ${plural(total, "key")}`;
  if (!known.some((replica) => replica.has_moving_keys)) return plural(total, "key");

  // Some keys are in two shards. A user without rights to all keys gets no count.
  const counting = total <= COUNTED_KEYS_MAX && session.user?.sees_all_commands !== false;
  const count = async () => (await send("GET", "count", { timeout: "1s" }, { timeout: POLL_TIMEOUT_MS })).json();
  const counted = counting && (await count().catch(() => null));
  return counted ? plural(counted.count, "key") : `at most ${plural(total, "key")}`;
}

function copies(groups) {
  const counts = groups.map(({ members }) => members.length);
  const fewest = Math.min(...counts);
  const most = Math.max(...counts);
  const each = groups.length > 1 ? "each with" : "with";
  if (most === 1) return `${each} a single copy`;
  return fewest === most ? `${each} ${most} replicas` : `with ${fewest} to ${most} replicas`;
}

/** The age of the newest restore point, if the cluster has an archive. */
function archiveAge(archive) {
  if (!archive) return "";
  return archive.newest ? `, restorable up to ${formatSpan(archive.age_ms)} ago` : ", no restore point confirmed";
}

/** The share of the ring that has still to move, and to which shards. */
function movingKeys(groups) {
  const targets = groups.filter(({ incoming }) => incoming !== undefined);
  if (!targets.length) return "";
  const percent = 100 * targets.reduce((sum, { incoming }) => sum + incoming, 0);
  const to = targets.length === 1 ? targets[0].name : plural(targets.length, "shard");
  return `; keys are moving to ${to}, and ${percent.toFixed(1)}% of the ring is left`;
}

/** The share of cross-shard writes in the last minute, and the most frequent prefixes of their keys. */
function crossShardShare(writes) {
  if (!writes?.cross_shard) return "";
  const percent = Math.ceil((100 * writes.cross_shard) / (writes.cross_shard + writes.single_shard));
  const prefixes = Object.entries(writes.prefixes).sort((a, b) => b[1] - a[1]);
  const keys = prefixes.slice(0, PREFIXES_MAX).map(([prefix]) => fullNameOf(`${prefix}*`));
  return `; ${percent}% of recent writes are cross-shard${keys.length ? `, with keys like ${keys.join(", ")}` : ""}`;
}

/** Shows why there is no state of the cluster. */
function showNoCluster(error) {
  const problem = { severity: "critical", text: sentence(error.message), cure: "" };
  byId("health").className = "critical";
  show(byId("health"), "The cluster is not ready");
  show(byId("problems"), problemItem(problem));
  show(byId("groups"));
  show(byId("nodes"));
}

function problemItem({ severity, text, cure }) {
  return element("li", { class: severity }, element("strong", {}, text), " ", cure);
}

/** One row for each group. Hot groups come first. */
function groupTable(groups) {
  const columns = ["Shard", "Leader", "Replicas up", "Keys", "Data", "Load"];
  const head = columns.map((name) => element("th", { scope: "col" }, name));
  const rows = groups.toSorted((a, b) => b.hot - a.hot).map(groupRow);
  return element(
    "article",
    { class: "group overview" },
    element("table", {}, element("thead", {}, element("tr", {}, head)), element("tbody", {}, rows)),
  );
}

function groupRow(group) {
  const leader = group.replicas.find(({ url }) => url === group.leader);
  const silent = group.unreachable.map(({ url }) => hostOf(url)).join(", ");
  const cells = [
    group.leader ? hostOf(group.leader) : "no leader",
    `${group.replicas.length} of ${group.members.length}${silent && `, not ${silent}`}`,
    figure(leader?.keys, EXACT.format),
    figure(leader?.bytes, formatBytes),
    group.hot ? element("strong", {}, groupLoad(group)) : groupLoad(group),
  ];
  return element(
    "tr",
    { class: (silent !== "" || !leader) && "missing" },
    element("th", { scope: "row" }, group.name),
    cells.map((cell) => element("td", {}, cell)),
  );
}

const groupLoad = ({ hot, ops_per_sec: rate }) => `${SHORT.format(rate)} ops/s${hot ? ", hot" : ""}`;

function groupCard(group) {
  const replicas = new Map(group.replicas.map((replica) => [replica.url, replica]));
  const missing = new Map(group.unreachable.map((member) => [member.url, member]));
  const urls = [...new Set([...group.members, ...replicas.keys()])].sort();
  const rows = urls.map((url) =>
    replicas.has(url) ? replicaRow(replicas.get(url), group) : missingRow(url, missing.get(url)),
  );
  const newest = bestReplica(group);
  return element(
    "article",
    { class: "group" },
    element("h2", {}, group.name, group.unavailable ? element("span", { class: "missing" }, " is unavailable") : []),
    element("table", {}, element("tbody", {}, rows)),
    element("p", { class: "quiet" }, newest ? groupFacts(group, newest) : "No replica responds."),
  );
}

function groupFacts(group, { keys, bytes, term }) {
  const data = `${formatBytes(bytes)} of data`;
  const share = `${(group.share * 100).toFixed(0)}% of the ring`;
  return [plural(keys, "key"), data, share, `term ${term}`, groupLoad(group)]
    .map((fact) => fact.replaceAll(" ", "\u00a0"))
    .join(" · ");
}

function replicaRow({ url, role, lag_ms: lag, loading }, { leader, unavailable }) {
  const progress = loading && `${loading.step}, ${formatBytes(loading.done_bytes)} of ${formatBytes(loading.total_bytes)}`;
  const leads = url === leader && !unavailable;
  const behind = leads || unavailable || lag === null ? "" : `≤ ${EXACT.format(lag)} ms behind`;
  // A leader that has lost its quorum does not lead any more.
  const state = role === "leader" && !leads ? "no quorum" : role;
  return element(
    "tr",
    { class: leads && "leader" },
    element("th", { scope: "row" }, hostOf(url)),
    element("td", {}, element("span", { class: "role" }, state)),
    element("td", { class: "lag" }, progress ?? behind),
  );
}

function missingRow(url, member) {
  const opening = member?.reason.match(/opening its data.*/)?.[0];
  const silence = member?.silent_ms >= 1000 ? ` for ${formatSpan(member.silent_ms)}` : "";
  return element(
    "tr",
    { class: "missing", title: member?.reason },
    element("th", { scope: "row" }, hostOf(url)),
    element("td", { colspan: 2 }, opening ?? `no response${silence}`),
  );
}

/** `host:port`; the rest of a URL is the same for all members of a group. */
const hostOf = (url) => new URL(url).host;

const figure = (value, format) => (value === null || value === undefined ? "–" : format(value));

/** One row for each process: its zone, its memory, its disk, and its distance to the others. */
function nodeTable(groups) {
  const replicasOf = new Map();
  for (const { members, replicas } of groups) {
    for (const url of members) replicasOf.set(hostOf(url), replicasOf.get(hostOf(url)) ?? []);
    for (const replica of replicas) replicasOf.get(hostOf(replica.url))?.push(replica);
  }
  const hosts = [...replicasOf.keys()].sort();
  // A large cluster shows only the longest distance of each node.
  const others = hosts.length <= DISTANCES_MAX ? hosts : [null];
  // The headings refer to nodes by number, because their names can be long.
  const distances = others.map((host, at) => (host ? `RTT to\u00a0#${at + 1}` : "Longest RTT"));
  const columns = ["#", "Node", "Zone", "Leads", "Data", "Process memory", "Free disk", "Disk sync", ...distances];
  const row = (host, at) => {
    const replicas = replicasOf.get(host);
    if (replicas.length) return [String(at + 1), wrapping(host), ...nodeCells(replicas, others)];

    const name = element("span", { class: "missing" }, wrapping(host), "no response");
    return [String(at + 1), name, ...columns.slice(2).fill("–")];
  };
  return table(columns, hosts.map(row));
}

/** Text that wraps if its table would be too wide. */
const wrapping = (text) => element("span", { class: "wrapping" }, text);

function nodeCells(replicas, others) {
  const { zone, memory, max_memory: limit } = replicas[0];
  const measured = replicas.flatMap(({ members }) => members).filter((member) => member.round_trip_us);
  const distance = (host) => {
    const to = measured.filter(({ url }) => host === null || hostOf(url) === host);
    return to.length ? formatLatency(Math.max(...to.map((member) => member.round_trip_us)) / 1e6) : "–";
  };
  const usage = limit ? [formatBytes(memory), `of ${formatBytes(limit)}`] : [formatBytes(memory)];
  return [
    wrapping(zone ?? "–"),
    plural(replicas.filter(({ url, leader_url: leader }) => url === leader).length, "shard"),
    formatBytes(replicas.reduce((sum, { bytes }) => sum + bytes, 0)),
    wrapping(usage.map((part) => part.replaceAll(" ", "\u00a0")).join(" ")),
    ...diskCells(replicas.flatMap(({ disk }) => disk ?? [])),
    ...others.map(distance),
  ];
}

/** The free space and the slowest sync among the replicas of a node. */
function diskCells(disks) {
  if (!disks.length) return ["–", "–"];
  const sync = Math.max(...disks.map((disk) => disk.sync_us)) / 1e6;
  return [figure(disks[0].free_bytes, formatBytes), formatLatency(sync)];
}
