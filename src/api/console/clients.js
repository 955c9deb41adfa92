"use strict";

// The Clients view: the Redis clients of all nodes, as `CLIENT LIST` shows them.

const CLIENT_ROWS_MAX = 500;
const CLIENT_COLUMNS = ["Address", "Node", "Name", "User", "Library", "DB", "Age", "Idle", "State", "Last command"];
/** The flags of `CLIENT LIST` that say what a client is doing. */
const CLIENT_STATES = { b: "blocked", P: "subscribed", x: "in MULTI", O: "monitoring", t: "tracking" };

/** The cells of each client. */
let clientRows = [];

/** Loads the list while it is shown. */
async function pollClients(options = {}) {
  if (byId("clients").hidden) return;
  try {
    const [own, list] = await runCommands(0, [["CLIENT", "ID"], ["CLIENT", "LIST"]], options);
    if (list instanceof ReplyError) throw list;

    // This request is a client, too.
    const clients = new TextDecoder().decode(list).split("\n").filter(Boolean).map(parseClient);
    clientRows = clients.filter(({ id }) => id !== String(own)).map(clientRow);
    showClients();
  } catch (error) {
    byId("clients-state").className = "error";
    show(byId("clients-state"), sentence(error.message));
  }
}

function parseClient(text) {
  return Object.fromEntries(text.split(" ").map((field) => field.match(/([^=]*)=?(.*)/).slice(1)));
}

function clientRow({ addr, laddr, name, user, db, age, idle, flags, cmd, ...rest }) {
  const library = `${rest["lib-name"]} ${rest["lib-ver"]}`.trim();
  const state = [...flags].flatMap((flag) => CLIENT_STATES[flag] ?? []).join(", ");
  const [connected, silent] = [age, idle].map((seconds) => formatSpan(seconds * 1000));
  return [addr, laddr, name, user, library, db, connected, silent, state, cmd.replace("|", " ")];
}

function showClients() {
  const filter = byId("client-filter").value.toLowerCase();
  const rows = clientRows.filter((row) => row.some((cell) => cell.toLowerCase().includes(filter)));
  const all = plural(clientRows.length, "Redis client");
  const shown = Math.min(rows.length, CLIENT_ROWS_MAX);

  byId("clients-state").className = "quiet";
  const count = shown < clientRows.length ? `${EXACT.format(shown)} of ${all}` : all;
  const { name, sees_all_clients: seesAll = true } = session.user ?? {};
  show(byId("clients-state"), seesAll ? `${count}.` : `${count} of ${name}. You may not see those of other users.`);
  show(byId("client-rows"), shown ? table(CLIENT_COLUMNS, rows.slice(0, shown)) : []);
}

onSearch(byId("client-search"), showClients);
