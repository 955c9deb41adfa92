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
  let entries = [];
  try {
    ({ entries } = await (await send("GET", "slowlog", {}, options)).json());
  } catch (error) {
    if (error.kind !== "forbidden") throw error;
    maySeeSlowLog = false;
  }

  const row = ({ ts, micros, args }) => [args.join(" "), formatLatency(micros / 1e6), CLOCK.format(ts)];
  const isPartial = maySeeSlowLog && session.user?.sees_all_commands === false;
  let none = isPartial ? "None of your commands was slow." : "No command was slow.";
  if (!maySeeSlowLog) none = "You may not see the slow log.";
  const note = isPartial ? "You may not see the commands of other users." : undefined;
  showActivity("slow", ["Command", "Took", "At"], entries.slice(0, ACTIVITY_ROWS).map(row), none, note);
}

function showActivity(id, columns, rows, none, note) {
  const remark = (text) => element("p", { class: "quiet" }, text);
  show(byId(id), rows.length ? table(columns, rows) : remark(none), note && remark(note));
}
