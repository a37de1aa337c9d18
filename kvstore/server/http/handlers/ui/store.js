// Reads keys. A key always travels in a JSON body, because browsers rewrite paths that contain `..`.

import { post, Problem, sleep, timeout } from "./api.js";
import { bytesOf } from "./value.js";

/** How long a strong read runs alone. This allows a round trip between continents, and a page within 0.5 s. */
const STRONG_READ_MS = 200;

/**
 * Call `read(consistency, cancel)` at the strong level. If that is slow or finds no quorum, race it with a weak read.
 * Return the first `result` and its `consistency`. Throws the Problem of the strong read if there is no result.
 */
export async function readStrongOrWeak(read) {
  const loser = new AbortController();
  const readAt = async (consistency) => ({ result: await read(consistency, loser.signal), consistency });
  const strong = readAt("strong");
  try {
    const early = await Promise.race([strong, sleep(STRONG_READ_MS)]).catch((problem) => {
      if (problem.status < 502) throw problem;
    });
    return early ?? (await Promise.any([strong, readAt("weak")]).catch(() => strong));
  } finally {
    loser.abort();
  }
}

/** Return the `r` of a read that spans prefixes. Otherwise one policy with r=all would block it during an outage. */
export const ownQuorum = (consistency) => ({ r: consistency === "strong" ? "quorum" : "one" });

/** Read keys in one batch. Return an entry with `bytes` for each key, or null if the key does not exist. */
export async function readKeys(keys, consistency = "strong", cancel = undefined, quorum = {}) {
  const operations = keys.map((key) => ({ op: "get", key }));
  const { results } = await post("/v1/batch", { consistency, timeout, ...quorum }, { operations }, cancel);
  return results.map((result) => {
    if (result.status === 404) return null;
    if (result.status !== 200) throw new Problem(result.status, result.detail);
    return { ...result, bytes: bytesOf(result) };
  });
}

export const readKey = async (key, consistency, cancel) => (await readKeys([key], consistency, cancel))[0];
