// Reads and writes keys. A key always travels in a JSON body, because browsers rewrite paths that contain `..`.

import { post, Problem, timeout } from "./api.js";
import { bytesOf } from "./value.js";

/** Read keys in one batch. Return an entry with `bytes` for each key, or null if the key does not exist. */
export async function readKeys(keys, consistency = "strong") {
  const operations = keys.map((key) => ({ op: "get", key }));
  const { results } = await post("/v1/batch", { consistency, timeout }, { operations });
  return results.map((result) => {
    if (result.status === 404) return null;
    if (result.status !== 200) throw new Problem(result.status, result.detail);
    return { ...result, bytes: bytesOf(result) };
  });
}

export const readKey = async (key) => (await readKeys([key]))[0];

/**
 * Apply an operation only if the key still has the version of `expected`, or does not exist if that is null.
 * Return false if the key has changed. Throws Problem for any other failure.
 */
export async function writeIfUnchanged(key, expected, operation) {
  const condition = expected ? { if_match: expected.version } : { create: true };
  try {
    await post("/v1/txn", { timeout }, { operations: [{ ...operation, key, ...condition }] });
    return true;
  } catch (problem) {
    if (problem.status === 412) return false;
    if (problem.status === 0) problem.message += " The change may have been applied. It is safe to try again.";
    throw problem;
  }
}
