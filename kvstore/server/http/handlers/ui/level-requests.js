// Sends the requests of the consistency page, and says what became of each.

import { readJson, readProblem, send, timeout, uuid7 } from "./api.js";
import { literal, p } from "./dom.js";

const SHOWN_BYTES_MAX = 200;
const UNREPLICATED = "No replica has this write. Reads miss it until the node that received it has delivered it.";

/** The state of the header KV-Session. Each request continues from the previous response, so they run in turn. */
export class Session {
  #state = "new";
  #previous = Promise.resolve();

  /** Call `sendWith` with the session's header after all earlier requests have ended, and return its response. */
  run(sendWith) {
    const sent = this.#previous.then(async () => {
      const response = await sendWith({ "KV-Session": this.#state });
      this.#state = response.headers.get("KV-Session") ?? this.#state;
      return response;
    });
    this.#previous = sent.catch(() => {});
    return sent;
  }
}

/** Send one request, in `session` unless that is null. Return its outcome, its receipt and its latency. */
export async function attempt(method, key, query, value, session) {
  const path = `/v1/kv/${encodeURIComponent(key)}`;
  let startedAt, receipt, result;
  const sendOnce = (more, headers) => {
    startedAt = performance.now();
    return send(method, path, { ...query, ...more, timeout }, { body: method === "PUT" ? value : undefined, headers });
  };
  // A browser may resend a write by itself. A UUID keeps a strong one from being applied twice, and adds no latency.
  const sendWith = async (headers) => {
    if (method === "GET" || ["weak", "eventual"].includes(query.consistency)) return sendOnce({}, headers);
    const response = await sendOnce({ idempotency: "logged" }, { ...headers, "Idempotency-Key": uuid7() });
    const isWeakByDefault = response.status === 400 && (await readProblem(response.clone())).parameter === "idempotency";
    return isWeakByDefault ? sendOnce({}, headers) : response;
  };
  try {
    const response = await (session ? session.run(sendWith) : sendWith({}));
    receipt = response.headers.get("KV-Receipt");
    result = await successOf(method, response, receipt);
  } catch (problem) {
    result = failureOf(method, problem);
  }
  return { ...result, receipt, latencyMs: performance.now() - startedAt };
}

/** Throws Problem if the response is an error. */
async function successOf(method, response, receipt) {
  const ok = { tone: "good", outcome: "ok" };
  if (method === "GET" && response.ok) return { ...ok, detail: literal(await preview(await response.blob())) };
  const version = literal(`version ${(await readJson(response)).version}`);
  if (!receipt?.split(", ").includes("unreplicated=1")) return { ...ok, detail: version };
  return { tone: "warn", outcome: "unreplicated", detail: [version, p(UNREPLICATED)] };
}

function failureOf(method, problem) {
  if (problem.fields?.code === "not-found") return { tone: "good", outcome: "not found" };
  const isUnknown = method !== "GET" && problem.isUnknown;
  return { tone: isUnknown ? "warn" : "bad", outcome: isUnknown ? "unknown" : "failed", detail: p(problem.message) };
}

async function preview(blob) {
  return (await blob.slice(0, SHOWN_BYTES_MAX).text()) + (blob.size > SHOWN_BYTES_MAX ? "…" : "");
}
