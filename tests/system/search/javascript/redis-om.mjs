// Redis OM's repositories of hashes and of JSON, against the server at `REDIS_URL`.

import assert from "node:assert/strict";
import { createClient } from "redis";
import { EntityId, Repository, Schema, SearchError } from "redis-om";

const client = await createClient({ url: process.env.REDIS_URL }).connect();
const fields = {
  title: { type: "text" },
  colors: { type: "string[]" },
  price: { type: "number", sortable: true },
  onSale: { type: "boolean" },
};

/** The ids that a search finds, the cheapest first. */
async function ids(search) {
  const entities = await search.sortAscending("price").return.all();
  return entities.map((entity) => entity[EntityId]);
}

for (const dataStructure of ["JSON", "HASH"]) {
  const products = new Repository(new Schema(dataStructure, fields, { dataStructure }), client);
  const where = (field) => products.search().where(field);

  await products.createIndex();
  await products.save("shoes", { title: "red running shoes", colors: ["red", "white"], price: 60, onSale: true });
  await products.save("boots", { title: "hiking shoes", colors: ["dark brown"], price: 90, onSale: false });
  await products.save("hat", { title: "red hat", colors: ["red"], price: 15, onSale: false });

  assert.deepEqual(await ids(where("title").matches("shoes red")), ["shoes"]);
  assert.deepEqual(await ids(where("title").matches("runn*")), ["shoes"]);
  assert.deepEqual(await ids(where("title").matches("shoe")), ["shoes", "boots"]);
  assert.deepEqual(await ids(where("title").matchesExactly("shoes red")), []);
  await assert.rejects(products.searchRaw("(open").return.all(), SearchError);

  assert.deepEqual(await ids(where("colors").contains("red").and("price").lt(50)), ["hat"]);
  assert.deepEqual(await ids(where("colors").contains("dark brown").or("onSale").true()), ["shoes", "boots"]);

  await products.remove("shoes");
  assert.deepEqual(await ids(products.search()), ["hat", "boots"]);

  await products.dropIndex();
  await assert.rejects(products.search().return.all(), /no such index/);
}
await client.quit();
