// Writes keys with idempotency keys, so that a repeated request gets the result of the first one. A request can be
// repeated by the user, or by the browser, which does so silently if its connection closes without a response.

import { Problem, timeout, write } from "./api.js";
import { readKey } from "./store.js";

/** The cluster remembers an idempotency key for ten minutes. The rest is a margin for the clocks. */
const REMEMBERED_MS = 9 * 60_000;

/** `crypto.randomUUID` is not available without HTTPS. */
export const newIdempotencyKey = () => `console-${crypto.getRandomValues(new Uint32Array(4)).join("-")}`;

/**
 * Send a strong write, and return the JSON body of the response. Throws Problem if it fails.
 * If the node cannot record the idempotency key, as on a full disk, the write is sent without it.
 */
export async function writeOnce(method, path, parameters, body = undefined, idempotencyKey = newIdempotencyKey()) {
  try {
    return await writeRecorded(method, path, parameters, body, idempotencyKey);
  } catch (problem) {
    if (problem.fields.parameter !== "idempotency") throw problem;
    return write(method, path, { ...parameters, consistency: "strong", timeout }, body);
  }
}

function writeRecorded(method, path, parameters, body, idempotencyKey) {
  const query = { ...parameters, consistency: "strong", timeout, idempotency: "auto" };
  return write(method, path, query, body, { "Idempotency-Key": idempotencyKey });
}

/**
 * Send a conditional delete in a batch, which needs no free disk space. Throws Problem if the key remains.
 * Nothing records the request, so a repeated one can recognise its own work only by the key's absence.
 */
async function deleteUnrecorded(operation) {
  const { results } = await write("POST", "/v1/batch", { consistency: "strong", timeout }, { operations: [operation] });
  const [result] = results;
  if (result.status === 200 || (result.status === 412 && !(await readKey(operation.key)))) return;
  throw new Problem(result.status, result.detail, result);
}

/** Sends the conditional writes of one form or page, and remembers those whose outcome is unknown. */
export class ConditionalWriter {
  /** The writes with an unknown outcome, by request body. A successful write clears them. */
  #unresolved = new Map();

  /** The Problem of a write that may have been applied, or undefined if there is none. */
  get unknown() {
    return [...this.#unresolved.values()].at(-1)?.problem;
  }

  /**
   * Apply an operation only if the key still has the version of `expected`, or does not exist if that is null.
   * Return false if the key has changed. Throws Problem for any other failure.
   */
  async writeIfUnchanged(key, expected, operation) {
    const condition = expected ? { if_match: expected.version } : { create: true };
    const conditional = { ...operation, key, ...condition };
    const body = JSON.stringify({ operations: [conditional] });
    const first = this.#unresolved.get(body) ?? { idempotencyKey: newIdempotencyKey(), sentAtMs: Date.now() };
    try {
      await writeRecorded("POST", "/v1/txn", {}, body, first.idempotencyKey).catch((problem) => {
        const cannotRecord = problem.fields.code === "disk-full" || problem.fields.parameter === "idempotency";
        if (operation.op !== "delete" || !cannotRecord) throw problem;
        first.isUnrecorded = true;
        return deleteUnrecorded(conditional);
      });
      this.#unresolved.clear();
      return true;
    } catch (problem) {
      if (problem.isUnknown) this.#unresolved.set(body, { ...first, problem });
      if (problem.status !== 412) throw problem;
      // If the cluster has no record of the first attempt, or no longer has one, a retry can conflict with it.
      if (!first.isUnrecorded && Date.now() - first.sentAtMs < REMEMBERED_MS) this.#unresolved.delete(body);
      return false;
    }
  }

  /** Say what has happened to the data after a conflict. `verb` is a past participle, such as "saved". */
  describeConflict(verb) {
    if (!this.unknown) return `Nothing was ${verb}.`;
    return "This attempt changed nothing, but the change to the key may come from an earlier attempt of yours.";
  }
}
