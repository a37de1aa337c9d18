// Sends HTTP requests to the node that served the page. The access token is stored for this browser tab only.

const TOKEN_STORAGE_KEY = "kvstore-token";
const FETCH_TIMEOUT_MS = 10_000;

/** The `timeout` parameter of the console's requests: how long the node waits for other nodes. */
export const timeout = "4s";

export const token = {
  get: () => sessionStorage.getItem(TOKEN_STORAGE_KEY),
  set: (secret) => sessionStorage.setItem(TOKEN_STORAGE_KEY, secret),
  forget: () => sessionStorage.removeItem(TOKEN_STORAGE_KEY),
};

/** A failed request. The status is 0 if the node did not respond. */
export class Problem extends Error {
  constructor(status, detail) {
    super(detail);
    this.status = status;
  }
}

/** Send a request and return the response. Throws Problem if there is no response or if its status is 401. */
export async function send(method, path, query = {}, body = undefined) {
  const secret = token.get();
  const headers = { "X-Requested-With": "console" }; // Prevents the browser's own password dialog.
  if (secret) headers.Authorization = `Bearer ${secret}`;
  const url = `${location.origin}${path}?${new URLSearchParams(query)}`;
  const options = { method, headers, body, cache: "no-store", signal: AbortSignal.timeout(FETCH_TIMEOUT_MS) };
  const response = await fetch(url, options).catch(() => {
    throw new Problem(0, `Connection failed: no response from ${location.host}. Try the console on another node.`);
  });
  if (response.status !== 401) return response;
  if (secret === token.get()) dispatchEvent(new Event("unauthenticated"));
  throw new Problem(401, "Authentication required: sign in with a valid token.");
}

/** Return the error document of a response, or a substitute if a proxy sent a body that is not JSON. */
export const readProblem = (response) => response.json().catch(() => ({ detail: `HTTP ${response.status}.` }));

/** Send a GET request and return the JSON body. Throws Problem if the request fails. */
export async function get(path, query) {
  const response = await send("GET", path, query);
  if (!response.ok) throw new Problem(response.status, (await readProblem(response)).detail);
  return response.json();
}

/** Return the key prefixes for which the caller, as described by /v1/whoami, has a permission. */
export function permittedPrefixes(caller, permission) {
  const label = `${permission}:`;
  return caller.allow.filter((grant) => grant.startsWith(label)).map((grant) => grant.slice(label.length));
}
