// Requests to the node that served the page. The token is kept for this tab only, and travels in a header.

const TOKEN = "kvstore-token";
const PATIENCE_MS = 10_000;

/** How long the node is to wait for other nodes. */
export const timeout = "4s";

export const token = {
  get: () => sessionStorage.getItem(TOKEN),
  set: (secret) => sessionStorage.setItem(TOKEN, secret),
  forget: () => sessionStorage.removeItem(TOKEN),
};

/** An answer that is not a good one; its status is 0 where none came. */
export class Problem extends Error {
  constructor(status, detail) {
    super(detail);
    this.status = status;
  }
}

/** The response, whatever its status. Throws Problem where there is none, or the token is not taken. */
export async function send(method, path, query = {}, body = undefined) {
  const secret = token.get();
  const headers = { "X-Requested-With": "console" }; // keeps the browser's own password dialog away
  if (secret) headers.Authorization = `Bearer ${secret}`;
  const url = `${location.origin}${path}?${new URLSearchParams(query)}`;
  const options = { method, headers, body, cache: "no-store", signal: AbortSignal.timeout(PATIENCE_MS) };
  const response = await fetch(url, options).catch(() => {
    throw new Problem(0, `The node at ${location.host} does not answer. Every other node has this console too.`);
  });
  if (response.status !== 401) return response;
  if (secret === token.get()) dispatchEvent(new Event("unauthenticated"));
  throw new Problem(401, "A valid token is needed.");
}

/** The problem document of a response; a proxy may have sent something else. */
export const problemOf = (response) => response.json().catch(() => ({ detail: `Status ${response.status}.` }));

/** The JSON at that path. Throws Problem. */
export async function get(path, query) {
  const response = await send("GET", path, query);
  if (!response.ok) throw new Problem(response.status, (await problemOf(response)).detail);
  return response.json();
}

/** The prefixes for which the caller, as /v1/whoami tells of it, has that right. */
export function prefixesOf(caller, right) {
  return caller.allow.filter((grant) => grant.startsWith(`${right}:`)).map((grant) => grant.slice(right.length + 1));
}
