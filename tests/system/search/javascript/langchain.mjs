// Both vector stores of LangChain.js, against the server at `REDIS_URL`.

import assert from "node:assert/strict";
import { FluentRedisVectorStore, RedisVectorStore, Tag } from "@langchain/redis";
import { createClient } from "redis";

const redisClient = await createClient({ url: process.env.REDIS_URL }).connect();
const vectors = { "a kitten": [1, 0], "cats purr": [1, 0.1], "dogs bark": [1, 1], "stocks fell": [0, 1] };
const embeddings = {
  embedQuery: async (text) => vectors[text],
  embedDocuments: async (texts) => texts.map((text) => vectors[text]),
};

async function check(store, aboutMoney) {
  const fact = (pageContent, topic) => ({ pageContent, metadata: { topic } });
  const nearest = async (filter) => {
    const documents = await store.similaritySearch("a kitten", 2, filter);
    return documents.map((document) => document.pageContent);
  };

  // Without `keys`, the older store numbers each document by the count in FT.INFO.
  await store.addDocuments([fact("cats purr", "pets")], { keys: [`${store.keyPrefix}cats`] });
  await store.addDocuments([fact("dogs bark", "pets")]);
  await store.addDocuments([fact("stocks fell", "the money market")]);

  assert.deepEqual(await nearest(), ["cats purr", "dogs bark"]);
  assert.deepEqual(await nearest(aboutMoney), ["stocks fell"]);

  await store.delete({ ids: ["cats"] });
  assert.deepEqual(await nearest(), ["dogs bark", "stocks fell"]);

  await store.delete({ deleteAll: true });
  assert.equal(await redisClient.dbSize(), 0);
}

const options = { redisClient, indexName: "facts" };
await check(new RedisVectorStore(embeddings, options), ["money"]);

const customSchema = [{ name: "topic", type: "tag" }];
await check(new FluentRedisVectorStore(embeddings, { ...options, customSchema }), Tag("topic").eq("the money market"));
await redisClient.quit();
