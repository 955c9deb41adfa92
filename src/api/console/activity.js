"use strict";

// The busiest commands of this node, and its slow log.

const ACTIVITY_ROWS = 5;
/** The rates of commands are the means of this many samples. */
const RATE_SAMPLES = 5;

/** False once the server has refused the slow log to this user. */
let maySeeSlowLog = true;

function showBusiest(samples) {
  const recent = samples.slice(-RATE_SAMPLES);
  const rates = new Map();
  for (const [name, rate] of recent.flatMap(({ commands }) => commands)) {
    if (rate > 0) rates.set(name, (rates.get(name) ?? 0) + rate / recent.length);
  }
  const busiest = [...rates].sort((a, b) => b[1] - a[1]).slice(0, ACTIVITY_ROWS);
  const rows = busiest.map(([name, rate]) => [name, SHORT.format(rate)]);
  showActivity("busiest", ["Command", "Per second"], rows, "No commands at the moment.");
}

async function pollSlowLog(options) {
  if (!maySeeSlowLog) return;
  const response = await send("GET", "slowlog", {}, { accept: [403], ...options });
  maySeeSlowLog = response.ok;
  const { entries = [] } = await response.json();
  const row = ({ ts, micros, args }) => [args.join(" "), formatLatency(micros / 1e6), CLOCK.format(ts)];
  const none = maySeeSlowLog ? "No command was slow." : "You may not see the slow log.";
  showActivity("slow", ["Command", "Took", "At"], entries.slice(0, ACTIVITY_ROWS).map(row), none);
}

function showActivity(id, columns, rows, none) {
  show(byId(id), rows.length ? table(columns, rows) : element("p", { class: "quiet" }, none));
}
