// Uses a client that was generated from /openapi.json. The arguments are a node's URL and an access token.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";

import { client } from "./client/client.gen";
import * as kv from "./client/sdk.gen";

const [baseUrl, accessToken] = process.argv.slice(2);
const orThrow = { throwOnError: true } as const;

async function binaryValueUnderKeyWithSlashes(): Promise<void> {
  const path = { key: "app/a b//../50%?#é" };
  const bytes = Uint8Array.from({ length: 256 }, (_, index) => index);
  const written = await kv.putKey({ path, body: new Blob([bytes]), ...orThrow });
  const read = await kv.getKey({ path, ...orThrow });
  assert.deepEqual(new Uint8Array(await read.data.arrayBuffer()), bytes);
  assert.equal(read.response.headers.get("ETag"), `"${written.data.version}"`);

  const page = await kv.listKeys({ query: { prefix: "app/a b/" }, ...orThrow });
  const keys: string[] = page.data.keys.map((entry) => entry.key);
  assert.deepEqual(keys, [path.key]);
}

async function transaction(): Promise<void> {
  const increment = { path: { key: "app/stock" }, query: { by: 5 }, headers: { "Idempotency-Key": randomUUID() } };
  await kv.incr({ ...increment, ...orThrow });
  const stock: number = (await kv.incr({ ...increment, ...orThrow })).data.value;
  assert.equal(stock, 5);

  const order = () =>
    kv.txn({
      body: {
        compare: [{ key: "app/order", exists: false }],
        operations: [
          { op: "incr", key: "app/stock", by: -1 },
          { op: "put", key: "app/order", value: "Ada" },
        ],
      },
    });
  assert.equal((await order()).data?.results[0].value, 4);
  const { error } = await order();
  assert.deepEqual([error?.code, error?.key, error?.compare], ["exists", "app/order", 0]);
}

async function batch(): Promise<void> {
  const { data } = await kv.batch({
    body: {
      operations: [
        { op: "get", key: "app/order" },
        // @ts-expect-error The type of an operation must catch a misspelled name.
        { op: "gett", key: "app/order" },
      ],
    },
    ...orThrow,
  });
  assert.deepEqual([data.results[0].value, data.results[1].status], ["Ada", 400]);
}

async function lock(): Promise<void> {
  const path = { name: "app/nightly" };
  const { data: grant } = await kv.acquireLock({ path, body: { owner: "first", ttl: "10m" }, ...orThrow });
  const { error } = await kv.acquireLock({ path, body: { owner: "second" } });
  assert.deepEqual([error?.code, error?.holder], ["lock-held", "first"]);

  const fence = { "KV-Fence": `${encodeURIComponent(path.name)}=${grant.fence}` };
  await kv.incr({ path: { key: "app/runs" }, headers: fence, ...orThrow });

  const headers = { "KV-Lock-Token": grant.token };
  assert.equal((await kv.renewLock({ path, headers, ...orThrow })).data.fence, grant.fence);
  await kv.releaseLock({ path, body: { token: grant.token }, ...orThrow });
  assert.equal((await kv.releaseLock({ path, headers })).error?.code, "lock-lost");
}

async function errors(): Promise<void> {
  const missing = await kv.getKey({ path: { key: "app/missing" } });
  assert.deepEqual([missing.error?.status, missing.error?.code], [404, "not-found"]);
  const { error } = await kv.deleteKey({ path: { key: "other" } });
  assert.deepEqual([error?.code, error?.outcome, error?.needs], ["forbidden", "not-applied", "write:other"]);
}

async function main(): Promise<void> {
  client.setConfig({ baseUrl });
  assert.equal((await kv.whoami()).error?.code, "unauthenticated");
  client.setConfig({ auth: accessToken });
  for (const step of [binaryValueUnderKeyWithSlashes, transaction, batch, lock, errors]) {
    await step();
    console.log(step.name);
  }
}

void main();
