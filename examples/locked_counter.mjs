// Increments a counter under a lock, and prints each value that it writes. Run several copies at the same time:
//
//     node examples/locked_counter.mjs [INCREMENTS [LEASE_SECONDS]]
//
// It needs Node.js 26 or newer.
// KVSTORE_ENDPOINTS lists the nodes' URLs, separated by commas, and KVSTORE_TOKEN is the access token, if any.
// Copy request() and withLock() into your program. docs/guides/http.md and locks.md explain their rules.

import { randomUUIDv7 } from "node:crypto";
import { hostname } from "node:os";
import { setTimeout as sleep } from "node:timers/promises";

const ENDPOINTS = process.env.KVSTORE_ENDPOINTS ?? "http://127.0.0.1:7001,http://127.0.0.1:7002,http://127.0.0.1:7003";
const NODES = ENDPOINTS.split(",");
const TOKEN = process.env.KVSTORE_TOKEN;
const TIMEOUT_S = 2; // Short, so that a renewal can try another node before the lease ends.
const RETRY_S = 120; // Well within the ten minutes for which the cluster remembers an idempotency key.
const WAIT_S = 10; // fetch() gives up after 300 s without a response, so a long wait takes several requests.
let currentNode = 0;

class KvError extends Error {
  constructor(code, detail) {
    super(detail);
    this.code = code;
  }
}

// Sends a request to one node after another until one gives a final response, and returns the body as a Buffer.
// The level is the one in `path`, or else the default of the prefix or the node. A strong write is applied at most
// once, and so is a weak increment, append or batch. Throws a KvError, whose code is "outcome-unknown" if the write
// may have been applied, and "unavailable" if the retries ended and nothing was changed. They end after RETRY_S, or
// when `signal` is aborted. `session` is an object that starts as {} and keeps the KV-Session. An Idempotency-Key
// in `headers` replaces the generated one.
async function request(method, path, { headers = {}, body, waitS = 0, session, signal } = {}) {
  headers = new Headers(headers);
  if (TOKEN) headers.set("Authorization", `Bearer ${TOKEN}`);
  if (session) headers.set("KV-Session", session.header ?? "new");
  const target = `${path}${path.includes("?") ? "&" : "?"}timeout=${TIMEOUT_S}s`;
  const isRead = ["GET", "HEAD"].includes(method) || /[?&]max-staleness=/.test(path);
  const isWrite = !isRead && !path.startsWith("/v1/locks/");
  const mayRepeat = !isWrite || path.startsWith("/v1/kv/"); // Repeating a put, patch or delete gives the same value.
  const isChange = method === "PATCH" || /^\/v1\/(incr|append)\//.test(path);
  const hasOwnKey = headers.has("Idempotency-Key");
  let hasKey = hasOwnKey || (isWrite && !/[?&]consistency=(weak|eventual)(&|$)/.test(path));
  const id = randomUUIDv7();
  const deadline = Date.now() + RETRY_S * 1000;
  let failure;
  let mayBeApplied = false;
  do {
    const node = currentNode;
    let url = NODES[node] + target;
    if (hasKey && !hasOwnKey) {
      headers.set("Idempotency-Key", id);
      url += "&idempotency=logged";
    } else if (!hasKey && isChange && !/[?&]change_id=/.test(path)) {
      url += `&change_id=${id}`; // If anything on the way resends a weak change, the node counts it once.
    }
    let response, data;
    try {
      const timeout = AbortSignal.timeout((waitS + TIMEOUT_S + 1) * 1000);
      response = await fetch(url, { method, headers, body, signal: timeout });
      data = Buffer.from(await response.arrayBuffer());
    } catch (error) {
      failure = error.cause ?? error;
      mayBeApplied ||= !["ECONNREFUSED", "ENOTFOUND"].includes(failure.code);
    }
    if (data) {
      if (session) session.header = response.headers.get("KV-Session") ?? session.header;
      if (response.ok) return data;
      const isProblem = data.length > 0 && response.headers.get("Content-Type")?.startsWith("application/problem+json");
      const problem = isProblem ? JSON.parse(data) : { detail: `HTTP status ${response.status}` };
      if (problem.forgotten) throw new KvError(problem.code, problem.detail);
      if (hasKey && !hasOwnKey && problem.parameter === "idempotency" && (mayRepeat || !mayBeApplied)) {
        hasKey = false; // The default level is weak or eventual, which works only without the key.
        headers.delete("Idempotency-Key");
        continue;
      }
      if (response.status < 500 && ![408, 429].includes(response.status) && problem.outcome !== "unknown") {
        // Only these statuses come from the data, and only with a key do they cover the earlier attempts.
        const isFromData = isProblem && [404, 409, 410, 412].includes(response.status);
        if (!isRead && mayBeApplied && !(isFromData && (hasKey || !isWrite))) {
          throw new KvError("outcome-unknown", `Outcome unknown: a retry was rejected. ${problem.detail}`);
        }
        throw new KvError(problem.code, problem.detail);
      }
      failure = problem.detail;
      mayBeApplied ||= !["not-applied", "none"].includes(problem.outcome);
    }
    currentNode = (node + 1) % NODES.length;
    if (mayBeApplied && !hasKey && !mayRepeat) break;
    await sleep(1000 * (Number(response?.headers.get("Retry-After")) || 0.1) + 100 * Math.random());
  } while (Date.now() < deadline && !signal?.aborted);
  if (isRead || !mayBeApplied) throw new KvError("unavailable", `Unavailable: ${method} ${path} failed. ${failure}`);
  throw new KvError("outcome-unknown", `Outcome unknown: ${method} ${path} got no final response. ${failure}`);
}

async function acquire(path, leaseS) {
  const body = JSON.stringify({ owner: `${hostname()}:${process.pid}`, ttl: `${leaseS}s`, wait: `${WAIT_S}s` });
  const startedAt = performance.now();
  for (;;) {
    const waitedS = Math.floor((performance.now() - startedAt) / 1000);
    const headers = { "Content-Type": "application/json", "KV-Waited": `${waitedS}s` };
    try {
      return JSON.parse(await request("POST", path, { headers, body, waitS: WAIT_S }));
    } catch (error) {
      if (error.code !== "lock-held") throw error;
    }
  }
}

// Waits for a lock, and returns the result of work(fence, signal). The work must send the headers in `fence` with
// every read and write, and should stop when `signal` is aborted, because the lease may then have expired.
async function withLock(name, leaseS, work) {
  const path = `/v1/locks/${encodeURIComponent(name)}`;
  const grant = await acquire(path, leaseS);
  const headers = { "KV-Lock-Token": grant.token };
  const lease = new AbortController();
  const { signal } = lease;
  const lose = () => lease.abort(new KvError("lock-lost", `Lock lost: the lease of ${name} was not renewed.`));
  let expiry;

  async function renew() {
    const sentAt = performance.now();
    await request("PUT", path, { headers, signal });
    clearTimeout(expiry);
    expiry = setTimeout(lose, Math.max(0, sentAt + leaseS * 1000 - performance.now())).unref();
  }

  async function keepRenewing() {
    for (;;) {
      await sleep((leaseS * 1000) / 3, undefined, { signal });
      await renew();
    }
  }

  try {
    await renew(); // The lease began at an unknown moment of the wait.
    keepRenewing().catch(lose);
    return await work({ "KV-Fence": `${encodeURIComponent(name)}=${grant.fence}` }, signal);
  } finally {
    lose();
    // A failed release does not undo the work, and the lease expires by itself.
    await request("DELETE", path, { headers, signal: AbortSignal.timeout(leaseS * 1000) }).catch(() => {});
  }
}

async function increment(fence, signal) {
  const path = `/v1/kv/${encodeURIComponent("app/counter")}?consistency=strong`;
  let value = 1;
  try {
    value += Number(String(await request("GET", path, { headers: fence })));
  } catch (error) {
    if (error.code !== "not-found") throw error;
  }
  signal.throwIfAborted();
  // The write gets no signal. Even after the lock is lost, only its retries can tell whether it was applied.
  await request("PUT", path, { headers: fence, body: String(value) });
  return value;
}

const [increments = 10, leaseS = 10] = process.argv.slice(2).map(Number);
for (let done = 0; done < increments; ) {
  try {
    console.log(String(await withLock("app/counter-lock", leaseS, increment)));
    done++;
  } catch (error) {
    if (error.code !== "lock-lost" && error.code !== "fenced") throw error;
    console.error(error.message); // Nothing was written, so start again with a new grant.
  }
}
