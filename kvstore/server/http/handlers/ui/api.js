// Sends HTTP requests to the node that served the page. The access token is stored for this browser tab only.

import { withQuotedCode } from "./format.js";

/** The path below which a proxy serves the node, such as `/kvstore`, or an empty string. */
const basePath = new URL("..", import.meta.url).pathname.slice(0, -1);

/** The URL to which the paths of the API are appended. */
export const baseUrl = location.origin + basePath;

// One origin can serve several clusters, and none of them should be sent the token of another.
const TOKEN_STORAGE_KEY = `kvstore-token${basePath}`;
const FETCH_TIMEOUT_MS = 10_000;
/** A proxy usually chooses another node for each attempt, so this many pass over several stopped nodes. */
const PROXY_ATTEMPTS = 6;
const PROXY_PAUSE_MS = 25;

/** The `timeout` parameter of the console's requests: how long the node waits for other nodes. */
export const timeout = "4s";

export const token = {
  get: () => sessionStorage.getItem(TOKEN_STORAGE_KEY),
  set: (secret) => sessionStorage.setItem(TOKEN_STORAGE_KEY, secret),
  forget: () => sessionStorage.removeItem(TOKEN_STORAGE_KEY),
};

export const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

let pageReads = new AbortController();

/** Cancel the current page's reads. In an outage, they would occupy the few connections that a browser opens. */
export function cancelReads() {
  pageReads.abort();
  pageReads = new AbortController();
}

/** Wrap a read so that concurrent calls from one page share it. A read of an earlier page has been cancelled. */
export function shared(read) {
  const pending = new WeakMap();
  return () => {
    const page = pageReads;
    if (!pending.has(page)) pending.set(page, read().finally(() => pending.delete(page)));
    return pending.get(page);
  };
}

let signOutDelay = Promise.resolve();

/** Keep the dialogs of a rejected token until a promise resolves, as signing out would erase a new secret. */
export const postponeSignOut = (until) => (signOutDelay = Promise.allSettled([signOutDelay, until]).then(() => {}));

/** Tell a node's error from a proxy's by its content type. */
export const isFromNode = (contentType) => Boolean(contentType?.startsWith("application/problem+json"));

/** Explain an error that has no text of a node, or the status 0 of a request without a response. */
export function describeProxyError(status) {
  const causes = {
    0: `Connection failed: no response from ${location.host}. Try again, or open the console of another node.`,
    404: "The proxy does not forward this path (HTTP 404). Check its routes.",
    413: "The request is too large for the proxy (HTTP 413). Send less, or raise the proxy's limit on bodies.",
    429: "The proxy limits the rate of requests (HTTP 429). Wait a moment, and try again.",
  };
  if (status in causes) return causes[status];
  return status >= 500
    ? `The proxy got no response from a node (HTTP ${status}). Try again, and check that the nodes are running.`
    : `The proxy did not accept the request (HTTP ${status}). Try again, and look for the cause in its log.`;
}

/** A failed request. The status is 0 if the node did not respond, and `fields` is its error document. */
export class Problem extends Error {
  constructor(status, detail, fields = {}) {
    super(withQuotedCode(detail ?? describeProxyError(status)));
    this.status = status;
    this.fields = fields;
  }

  /** True if a change may have been applied. A proxy's error has no `outcome`, and may follow a forwarded request. */
  get isUnknown() {
    const { outcome } = this.fields;
    return outcome ? outcome === "unknown" : this.status < 400 || this.status === 408 || this.status >= 499;
  }
}

/** How far the cluster's clock is ahead of the browser's, according to the last response. */
let clockOffsetMs = 0;

/** Return a version 7 UUID. It has the cluster's time, because a node refuses one from a wrong clock. */
export function uuid7() {
  const time = Math.max(0, Date.now() + clockOffsetMs).toString(16).padStart(12, "0");
  const random = Array.from(crypto.getRandomValues(new Uint8Array(18)), (byte) => (byte & 15).toString(16)).join("");
  return `${time.slice(0, 8)}-${time.slice(8)}-7${random.slice(0, 3)}-8${random.slice(3, 6)}-${random.slice(6)}`;
}

/** Return the headers that every request of the console has. */
export function requestHeaders() {
  const headers = { "X-Requested-With": "console" }; // Prevents the browser's own password dialog.
  return token.get() ? { ...headers, Authorization: `Bearer ${token.get()}` } : headers;
}

/**
 * Send a request and return the response. Throws Problem if there is no response or if its status is 401.
 * Only a read may have a `cancel` signal.
 */
export async function send(method, path, query = {}, options = {}) {
  const { body, cancel, headers: moreHeaders, isRead = method === "GET" } = options;
  const secret = token.get();
  const headers = { ...requestHeaders(), ...moreHeaders };
  const url = `${baseUrl}${path}?${new URLSearchParams(query)}`;
  const signals = [AbortSignal.timeout(FETCH_TIMEOUT_MS), cancel, (cancel || method === "GET") && pageReads.signal];
  const request = { method, headers, body, cache: "no-store", signal: AbortSignal.any(signals.filter(Boolean)) };
  const response = await fetchRepeatedly(url, request, isRead).catch(() => {
    throw new Problem(0);
  });
  if (response.headers.has("KV-Time")) clockOffsetMs = Number(response.headers.get("KV-Time")) - Date.now();
  if (response.status !== 401) return response;
  const announce = (event) => secret === token.get() && dispatchEvent(new Event(event));
  announce("rejected");
  signOutDelay.then(() => announce("unauthenticated"));
  throw new Problem(401, "Authentication required: sign in with a valid token.");
}

/** Repeat a read for which the proxy found no node, and any request for which a rate limit asks only a short wait. */
async function fetchRepeatedly(url, request, isRead) {
  const deadline = performance.now() + FETCH_TIMEOUT_MS / 2;
  for (let attempt = 1; ; attempt++) {
    const response = await fetch(url, request);
    const isLimited = response.status === 429;
    const foundNoNode = [502, 503, 504].includes(response.status) && !isFromNode(response.headers.get("Content-Type"));
    const waitMs = isLimited ? 1000 * (Number(response.headers.get("Retry-After")) || 1) : PROXY_PAUSE_MS * attempt;
    const mayRepeat = isLimited || (isRead && foundNoNode && attempt < PROXY_ATTEMPTS);
    if (!mayRepeat || performance.now() + waitMs > deadline) return response;
    await sleep(waitMs);
  }
}

/** Return the error document of a response. It is empty if a proxy sent a body that is not JSON. */
export const readProblem = async (response) => (await response.json().catch(() => null)) ?? {};

/** Send a GET request and return the JSON body. Throws Problem if the request fails. */
export const get = async (path, query, cancel) => readJson(await send("GET", path, query, { cancel }));

/** Send a read that needs a JSON body, and return the JSON body of the response. Throws Problem if it fails. */
export const post = async (path, query, body, cancel) =>
  readJson(await send("POST", path, query, { body: json(body), cancel, isRead: true }));

/** Send a change with an optional JSON body, and return the JSON body of the response. Throws Problem if it fails. */
export const write = async (method, path, query, body, headers) =>
  readJson(await send(method, path, query, { body: body && json(body), headers }));

/** A string is taken as JSON that is already encoded. */
const json = (body) => new Blob([typeof body === "string" ? body : JSON.stringify(body)], { type: "application/json" });

/** Parse JSON. A fencing token that may be too large for a JavaScript number becomes a string. */
const parseJson = (text) => JSON.parse(text.replace(/"fence":\s*(\d{16,})/g, '"fence":"$1"'));

export async function readJson(response) {
  if (!response.ok) {
    const fields = await readProblem(response);
    throw new Problem(response.status, fields.detail, fields);
  }
  return response.text().then(parseJson).catch(() => {
    throw new Problem(0, `Connection failed: the response from ${location.host} is incomplete. Try again.`);
  });
}
