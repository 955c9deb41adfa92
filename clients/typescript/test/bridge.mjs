// Lets tests/system/test_http_clients.py call the client, so that both clients pass the same tests.
// Each line of input is a call, and each line of output is its result.

import { createInterface } from "node:readline";
import { Client } from "sagedb-client";

const objects = { client: new Client(...JSON.parse(process.argv[2])) };

// JSON has neither bytes nor NaN.
function revive(_name, value) {
  if (value?.$bytes !== undefined) return Buffer.from(value.$bytes, "hex");
  return value === "$NaN" ? Number.NaN : value;
}

function replace(_name, value) {
  return value instanceof Uint8Array ? { $bytes: Buffer.from(value).toString("hex") } : value;
}

async function call({ object, method, args }) {
  try {
    const result = await objects[object][method](...args);
    if (!result?.[Symbol.asyncIterator]) return { result };

    objects[method] = result;
    return { iterator: method };
  } catch (error) {
    return { error: { ...error, message: error.message } };
  }
}

for await (const line of createInterface({ input: process.stdin })) {
  console.log(JSON.stringify(await call(JSON.parse(line, revive)), replace));
}
