"use strict";

// The recent past in the Cluster view: charts with a line for each node, and the list of events.

/** The charts show all samples of the last hour, but at least two minutes. In milliseconds. */
const WINDOW_MS_MAX = 3_600_000;
const WINDOW_MS_MIN = 120_000;
/** Each request repeats this much of the time before the last one, in seconds. */
const OVERLAP_S = 15;
const EVENTS_MAX = 1000;
/** The style has this many colors for lines. A larger cluster gets no legend. */
const COLORS = 7;
const [WIDTH, HEIGHT] = [480, 96];
const EVENT_LABELS = {
  start: "Start",
  leader: "Leader",
  members: "Members",
  settings: "Settings",
  warning: "Warning",
  critical: "Critical",
  resolved: "Resolved",
};

/** The samples of each node, by its name. They stay when the node stops responding. */
const samplesOf = new Map();
let events = [];
/** When the telemetry was last asked for, and which nodes did not respond then. */
let asked = null;

/** Fetches what is new in the telemetry, and shows it. */
async function pollTelemetry(options) {
  const at = Date.now();
  const last = asked && { last: `${Math.max(0, Math.ceil((at - asked.at) / 1000)) + OVERLAP_S}s` };
  const body = await (await send("GET", "telemetry", { timeout: "2s", ...last }, options)).json();
  // A node that responds again may know more of the past.
  const isBack = asked?.unreachable.some((url) => !body.unreachable.includes(url));
  asked = isBack ? null : { at, unreachable: body.unreachable };
  const nodes = body.nodes.filter(({ samples }) => samples.length);
  for (const { url, samples } of nodes) {
    const name = url ? hostOf(url) : "this coordinator";
    samplesOf.set(name, merged(samplesOf.get(name) ?? [], samples, ({ ts }) => ts));
  }
  events = merged(events, body.events, JSON.stringify).slice(-EVENTS_MAX);
  showCharts({ isCurrent: true });
  showEvents();
  showBusiest(nodes);
}

/** The elements of two lists, each once, the oldest first. */
function merged(known, more, keyOf) {
  const all = new Map([...known, ...more].map((item) => [keyOf(item), item]));
  return [...all.values()].sort((a, b) => a.ts - b.ts);
}

function showEvents() {
  const row = ({ ts, kind, text, node, problem }) => {
    const label = kind === "problem" ? problem.severity : kind;
    return element(
      "li",
      { class: label, title: node ? `Recorded by ${hostOf(node)}` : false },
      element("time", {}, DATE.format(ts)),
      element("strong", {}, EVENT_LABELS[label] ?? label),
      // The further sentences of a problem are warnings for the present.
      element("span", {}, problem ? text.replace(/(?<=\.) .*/, "") : text),
    );
  };
  show(byId("events"), events.toReversed().map(row));
}

function showCharts({ isCurrent }) {
  if (!samplesOf.size) return;

  // By the clocks of the servers, which the browser's may differ from.
  const end = Math.max(...[...samplesOf.values()].map((samples) => samples.at(-1).ts));
  for (const [name, samples] of samplesOf) {
    const recent = samples.filter(({ ts }) => end - ts < WINDOW_MS_MAX);
    if (recent.length) samplesOf.set(name, recent);
    else samplesOf.delete(name);
  }
  const nodes = [...samplesOf].sort(([a], [b]) => a.localeCompare(b));
  const span = Math.max(WINDOW_MS_MIN, ...nodes.map(([, samples]) => end - samples[0].ts));
  const draw = (...args) => chart({ nodes, end, span, isCurrent }, ...args);
  const perSecond = (field) => (sample) => (sample[field] * 1000) / sample.ms;
  const seconds = ({ p99_us: micros }) => (micros === null ? null : Math.max(micros, 1) / 1e6);
  const hasFailures = nodes.some(([, samples]) => samples.some(({ failures }) => failures > 0));
  const legend = nodes.map(([name], at) => element("span", { class: `line-${at}` }, name));
  show(byId("legend"), nodes.length <= COLORS ? legend : []);
  show(
    byId("charts"),
    draw("Requests per second", perSecond("requests"), fromZero, SHORT.format),
    draw("Latency, p99", seconds, byPowers, formatLatency),
    hasFailures ? draw("Failed requests per second", perSecond("failures"), fromZero, SHORT.format) : [],
    draw("Resident memory", ({ memory }) => memory, inBytes, formatBytes),
    draw("Redis clients", ({ clients }) => clients, fromZero, EXACT.format),
  );
}

/** A chart of one value of the samples. Its caption has the current value of each node. */
function chart(view, title, valueOf, scaleOf, format) {
  const values = view.nodes.flatMap(([, samples]) => samples.map(valueOf));
  const scale = scaleOf(values.filter((value) => value !== null));
  const current = view.nodes.map(([name, samples], at) => {
    const last = samples.at(-1);
    const value = view.isCurrent && view.end - last.ts <= 2 * last.ms ? valueOf(last) : null;
    return element("span", { class: `line-${at}`, title: name }, figure(value, format));
  });
  const lines = view.nodes.map(([, samples], at) =>
    graphic("path", { class: `line-${at % COLORS}`, d: linePath(view, samples, valueOf, scale) }),
  );
  const grid = graphic("path", { class: "grid", d: `M0 .5H${WIDTH}M0 ${HEIGHT / 2}H${WIDTH}` });
  const size = { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none" };
  const ends = view.isCurrent ? [`${formatSpan(view.span)} ago`, "now"] : [view.end - view.span, view.end].map(CLOCK.format);
  const axis = ends.map((text) => element("span", {}, text));
  return element(
    "figure",
    {},
    element("figcaption", {}, element("span", {}, title), current.length <= COLORS ? current : []),
    element("p", { class: "top" }, format(scale.top)),
    graphic("svg", { ...size, "aria-hidden": "true" }, grid, lines),
    element("p", { class: "bottom" }, format(scale.bottom)),
    element("p", { class: "axis" }, axis),
  );
}

/** The line of one node, with gaps where it has no values. */
function linePath({ end, span }, samples, valueOf, scale) {
  const x = (ts) => Math.max(0, WIDTH * (1 - (end - ts) / span)).toFixed(1);
  let path = "";
  let last = -Infinity;
  for (const sample of samples) {
    const value = valueOf(sample);
    if (value === null) continue;
    const y = (1 + (1 - scale.height(value)) * (HEIGHT - 2)).toFixed(1);
    if (sample.ts - last > 1.2 * sample.ms) path += `M${x(sample.ts - sample.ms)} ${y}`;
    path += `L${x(sample.ts)} ${y}`;
    last = sample.ts;
  }
  return path;
}

const largest = (values, least) => values.reduce((a, b) => Math.max(a, b), least);

/** A scale from 0 to 1, 2 or 5 times a power of ten. */
function fromZero(values) {
  const most = largest(values, 1);
  const power = 10 ** Math.floor(Math.log10(most));
  const top = power * [1, 2, 5, 10].find((step) => step * power >= most);
  return { top, bottom: 0, height: (value) => value / top };
}

/** A scale from 0 to a power of two. */
function inBytes(values) {
  const top = 2 ** Math.ceil(Math.log2(largest(values, 1)));
  return { top, bottom: 0, height: (value) => value / top };
}

/** A logarithmic scale between powers of ten, so that one slow second does not flatten the rest. */
function byPowers(values) {
  const bottom = Math.floor(Math.log10(values.reduce((a, b) => Math.min(a, b), 0.001)));
  const top = Math.ceil(Math.log10(largest(values, 0.01)));
  const height = (value) => (Math.log10(value) - bottom) / (top - bottom);
  return { top: 10 ** top, bottom: 10 ** bottom, height };
}
