"use strict";

// The Cluster view: what is wrong, charts of the last minutes, and the groups with their replicas.

/** The time that the charts show, in milliseconds. */
const WINDOW_MS = 120_000;
/** Readings that are further apart leave a gap. */
const GAP_MS = 5_000;
/** A cluster with more groups gets a table instead of cards, and shows only the worst problems. */
const CARDS_MAX = 6;
const PROBLEMS_MAX = 3;
const [WIDTH, HEIGHT] = [480, 96];

/** The newest reading of /metrics, and what happened between earlier ones. */
let reading = null;
let samples = [];

/** Shows the body of `GET /cluster`. */
function showCluster({ groups, problems, archive }) {
  const replicas = groups.reduce((sum, group) => sum + group.members.length, 0);
  const critical = problems.filter(({ severity }) => severity === "critical").length;
  const state = critical ? "critical" : problems.length ? "warning" : "good";
  const size = `${plural(groups.length, "shard")}, ${plural(replicas, "replica")}`;
  const summary = problems.length ? plural(problems.length, "problem") : "All is well";
  byId("health").className = state;
  show(byId("health"), summary, element("small", {}, size + archiveAge(archive)));
  const isLarge = groups.length > CARDS_MAX;
  show(byId("problems"), (isLarge ? problems.slice(0, PROBLEMS_MAX) : problems).map(problemItem));
  show(byId("groups"), isLarge ? groupTable(groups) : groups.map(groupCard));
  document.title = problems.length ? `${plural(problems.length, "problem")} – SageDB` : "SageDB";
}

/** The age of the newest restore point, if the cluster has an archive. */
function archiveAge(archive) {
  if (!archive) return "";
  return archive.newest ? `, restorable up to ${formatSpan(archive.age_ms)} ago` : ", no restore point confirmed";
}

/** Shows why there is no state of the cluster. */
function showNoCluster(error) {
  const problem = { severity: "critical", text: sentence(error.message), cure: "" };
  byId("health").className = "critical";
  show(byId("health"), "The cluster is not ready");
  show(byId("problems"), problemItem(problem));
  show(byId("groups"));
}

function problemItem({ severity, text, cure }) {
  return element("li", { class: severity }, element("strong", {}, text), " ", cure);
}

/** One row for each group. Hot groups come first. */
function groupTable(groups) {
  const columns = ["Shard", "Leader", "Replicas up", "Keys", "Memory", "Load"];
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
    figure(leader?.memory, formatBytes),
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
    replicas.has(url)
      ? replicaRow(replicas.get(url), url === group.leader)
      : missingRow(url, missing.get(url)),
  );
  const newest = replicas.get(group.leader) ?? group.replicas[0];
  return element(
    "article",
    { class: "group" },
    element("h2", {}, group.name),
    element("table", {}, element("tbody", {}, rows)),
    element("p", { class: "quiet" }, newest ? groupFacts(group, newest) : "No replica responds."),
  );
}

function groupFacts(group, { keys, memory, max_memory: limit, term }) {
  const used = limit ? `${formatBytes(memory)} of ${formatBytes(limit)}` : formatBytes(memory);
  const share = `${(group.share * 100).toFixed(0)}% of the ring`;
  return [plural(keys, "key"), used, share, `term ${term}`, groupLoad(group)].join(" · ");
}

function replicaRow({ url, role, zone, lag_ms: lag }, leads) {
  const behind = leads || lag === null ? "" : `≤ ${EXACT.format(lag)} ms behind`;
  // A leader that has lost its majority does not lead any more.
  const state = role === "leader" && !leads ? "no majority" : role;
  return element(
    "tr",
    { class: leads && "leader" },
    element("th", { scope: "row" }, zone ? `${hostOf(url)} in ${zone}` : hostOf(url)),
    element("td", {}, element("span", { class: "role" }, state)),
    element("td", { class: "lag" }, behind),
  );
}

function missingRow(url, member) {
  const silence = member?.silent_ms >= 1000 ? ` for ${formatSpan(member.silent_ms)}` : "";
  return element(
    "tr",
    { class: "missing", title: member?.reason },
    element("th", { scope: "row" }, hostOf(url)),
    element("td", { colspan: 2 }, `no response${silence}`),
  );
}

/** `host:port`; the rest of a URL is the same for all members of a group. */
const hostOf = (url) => new URL(url).host;

/** Takes in the text of `GET /metrics`, or null if it could not be read, and draws the charts. */
function showMetrics(metrics) {
  const now = Date.now();
  const durations = metrics === null ? null : readDurations(metrics);
  if (durations && reading && now - reading.at < GAP_MS) {
    const sample = compareDurations(reading.durations, durations, (now - reading.at) / 1000);
    if (sample) samples.push({ at: now, ...sample, ...readGauges(metrics) });
  }
  if (durations) reading = { at: now, durations };
  samples = samples.filter(({ at }) => now - at < WINDOW_MS);
  if (metrics !== null && !durations) {
    show(
      byId("charts"),
      element("p", { class: "quiet" }, "No figures: this server does not measure requests."),
    );
    return;
  }
  const hasFailures = samples.some(({ failures }) => failures > 0);
  const counts = { rate: "", ...(hasFailures && { failures: "failed" }) };
  show(
    byId("charts"),
    chart("Requests per second", counts, fromZero, SHORT.format, now),
    chart("Latency", { p50: "p50", p99: "p99" }, byPowers, formatLatency, now),
    chart("Resident memory", { memory: "" }, inBytes, formatBytes, now),
    chart("Redis clients", { clients: "" }, fromZero, EXACT.format, now),
  );
  showBusiest(samples);
}

/** A chart of some fields of the samples. `names` has their names in the legend. */
function chart(title, names, scaleOf, format, now) {
  const fields = Object.keys(names);
  const values = samples.flatMap((sample) => fields.map((field) => sample[field]));
  const scale = scaleOf(values.filter((value) => value !== null));
  const current = samples.at(-1) ?? {};
  const legend = fields.map((field) =>
    element(
      "span",
      { class: field },
      `${names[field]} `,
      element("strong", {}, figure(current[field], format)),
    ),
  );
  const lines = fields.map((field) =>
    graphic("path", { class: field, d: linePath(field, scale, now) }),
  );
  const grid = graphic("path", { class: "grid", d: `M0 .5H${WIDTH}M0 ${HEIGHT / 2}H${WIDTH}` });
  const size = { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none" };
  return element(
    "figure",
    {},
    element("figcaption", {}, element("span", {}, title), legend),
    element("p", { class: "top" }, format(scale.top)),
    graphic("svg", { ...size, "aria-hidden": "true" }, grid, lines),
    element("p", { class: "bottom" }, format(scale.bottom)),
    element("p", { class: "axis" }, element("span", {}, "2 min ago"), element("span", {}, "now")),
  );
}

const figure = (value, format) => (value === null || value === undefined ? "–" : format(value));

/** The path of one field, with gaps where there are no values. */
function linePath(field, scale, now) {
  let path = "";
  let last = -Infinity;
  for (const sample of samples) {
    if (sample[field] === null) continue;
    const x = WIDTH * (1 - (now - sample.at) / WINDOW_MS);
    const y = 1 + (1 - scale.height(sample[field])) * (HEIGHT - 2);
    path += `${sample.at - last < GAP_MS ? "L" : "M"}${x.toFixed(1)} ${y.toFixed(1)}`;
    last = sample.at;
  }
  return path;
}

/** A scale from 0 to 1, 2 or 5 times a power of ten. */
function fromZero(values) {
  const most = Math.max(...values, 1);
  const power = 10 ** Math.floor(Math.log10(most));
  const top = power * [1, 2, 5, 10].find((step) => step * power >= most);
  return { top, bottom: 0, height: (value) => value / top };
}

/** A scale from 0 to a power of two. */
function inBytes(values) {
  const top = 2 ** Math.ceil(Math.log2(Math.max(...values, 1)));
  return { top, bottom: 0, height: (value) => value / top };
}

/** A logarithmic scale between powers of ten, so that one slow second does not flatten the rest. */
function byPowers(values) {
  const bottom = Math.floor(Math.log10(Math.min(...values, 0.001)));
  const top = Math.ceil(Math.log10(Math.max(...values, 0.01)));
  const height = (value) => (Math.log10(value) - bottom) / (top - bottom);
  return { top: 10 ** top, bottom: 10 ** bottom, height };
}
