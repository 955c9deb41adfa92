"use strict";

// The busiest commands of the cluster, and the slow log of this node.

const ACTIVITY_ROWS = 5;

/** False once the server has refused the slow log to this user. */
let maySeeSlowLog = true;

function showBusiest(nodes) {
  const rates = new Map();
  for (const { commands, samples } of nodes) {
    for (const [name, calls] of Object.entries(commands)) {
      rates.set(name, (rates.get(name) ?? 0) + (calls * 1000) / samples.at(-1).ms);
    }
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
