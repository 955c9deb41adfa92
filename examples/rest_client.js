// Uses SageDB's REST API. It needs Node.js 18 or newer, and no packages:
//
//     node examples/rest_client.js [http://127.0.0.1:4000]

const server = process.argv[2] ?? "http://127.0.0.1:4000";

// Sends one request, and returns its JSON. A missing key is an answer, and not an error.
async function request(method, path, key, options = {}) {
  const response = await fetch(`${server}${path}?key=${encodeURIComponent(key)}`, { method, ...options });
  const body = await response.json();
  if (!response.ok && body.found !== false) {
    throw new Error(`${method} ${path}: ${response.status} ${body.error}`);
  }
  return body;
}

async function main() {
  await request("PUT", "/kv", "example:text", { body: "hello" });
  console.log("text:", (await request("GET", "/kv", "example:text")).value);

  const headers = { "Content-Type": "application/json" };
  await request("PUT", "/kv", "example:user", { headers, body: JSON.stringify({ name: "Ann" }) });
  console.log("name:", (await request("GET", "/kv", "example:user")).value.name);
  console.log("shard:", (await request("GET", "/route", "example:user")).shard);

  await request("DELETE", "/kv", "example:text");
  await request("DELETE", "/kv", "example:user");
  console.log("found after the delete:", (await request("GET", "/kv", "example:user")).found);
}

main().catch((error) => {
  console.error(`${server}: ${error.cause?.message ?? error.message}`);
  process.exitCode = 1;
});
