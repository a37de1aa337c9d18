// The console's entry point. It signs the user in and shows the page that the URL fragment names.
//
// The console has no build step, and uses only the public HTTP API. The pictures in docs/images are full-page
// screenshots of a local cluster with sample data, in Chromium with a viewport 1,000 pixels wide.

import { cancelReads, get, sleep, token } from "./api.js";
import { lostQuorumCard } from "./availability.js";
import { forgetNode, readStatus } from "./cluster.js";
import { deleteFolderPage } from "./delete-folder.js";
import { closeDialogs } from "./dialog.js";
import { card, code, field, form, h, input, link, note, p } from "./dom.js";
import { drafts } from "./editor.js";
import { historyPage } from "./history.js";
import { keyPage, newKeyPage } from "./key.js";
import { keysPage } from "./keys.js";
import { levelsPage } from "./levels.js";
import { locksPage } from "./locks.js";
import { overviewPage } from "./overview.js";
import { may, mayAll, maySome } from "./permissions.js";
import { placementPage } from "./placement.js";
import { policiesPage } from "./policies.js";
import { referencePage } from "./reference.js";
import { replicasPage } from "./replicas.js";
import { requestsPage } from "./requests.js";
import { tokensPage } from "./token-list.js";
import { usagePage } from "./usage.js";

const hasAny = (...permissions) => (caller) => permissions.some((permission) => maySome(caller, permission));
const readsKey = (caller, { key = "" }) => may(caller, "read", key);
const ownsFolder = (caller, { prefix = "" }) => ["read", "write"].every((each) => mayAll(caller, each, prefix));

/**
 * The pages by name. Each `draw` function receives the URL fragment's parameters and the response of /v1/whoami.
 * A page with `isOffered` has a tab and opens only for the callers that this function accepts.
 */
const PAGES = {
  overview: { title: "Overview", draw: overviewPage },
  requests: { title: "Requests", draw: requestsPage },
  keys: { title: "Keys", draw: keysPage, isOffered: hasAny("read", "write") },
  key: { title: "Key", draw: keyPage, tab: "keys", isOffered: readsKey },
  new: { title: "New key", draw: newKeyPage, tab: "keys", isOffered: hasAny("write") },
  history: { title: "History of a key", draw: historyPage, tab: "keys", isOffered: readsKey },
  "delete-folder": { title: "Delete a folder", draw: deleteFolderPage, tab: "keys", isOffered: ownsFolder },
  replicas: { title: "Replicas of a key", draw: replicasPage, tab: "keys", isOffered: readsKey },
  locks: { title: "Locks", draw: locksPage, isOffered: hasAny("lock", "admin") },
  policies: { title: "Policies", draw: policiesPage, isOffered: hasAny("admin") },
  tokens: { title: "Tokens", draw: tokensPage, isOffered: hasAny("admin") },
  usage: { title: "Usage", draw: usagePage, isOffered: hasAny("read") },
  placement: { title: "Key placement", draw: placementPage },
  levels: { title: "Try consistency levels", draw: levelsPage, isOffered: hasAny("read", "write") },
  api: { title: "HTTP reference", draw: referencePage },
};

const main = document.querySelector("main");
const tabs = document.querySelectorAll("nav a");
const signOut = document.getElementById("sign-out");
const pause = document.getElementById("paused").closest("label");
let caller = null;
/** True once this document may hold something of a user, if only the address at which that user reloaded it. */
let hasUser = token.get() !== null;
/** The key in the session storage that tells the next document to report a rejected token. */
const REJECTED = "kvstore-rejected";
const TOKEN_CHECK_MS = 3_000;

/** Replace the page's content. Focus moves to the title, or stays on the same form control after a search. */
function show(title, ...content) {
  const controls = () => [...main.querySelectorAll("form :is(input, button)")];
  const before = main.querySelector("h1")?.textContent;
  const focusIndex = before === title ? controls().indexOf(document.activeElement) : -1;
  document.title = `${title} · kvstore console`;
  signOut.hidden = !token.get();
  pause.hidden = !caller;
  main.replaceChildren(h("h1", { tabIndex: -1 }, title), h("div", {}, content));
  if (before) (controls()[focusIndex] ?? main.querySelector("h1")).focus();
}

function showPage() {
  const [, name, query] = location.hash.match(/^#?([^?]*)(.*)/);
  const known = Object.hasOwn(PAGES, name) ? name : "overview";
  const { title, draw, isOffered, tab = known } = PAGES[known];
  for (const each of tabs) each.ariaCurrent = each.hash === `#${tab}` ? "page" : null;
  cancelReads();
  forgetNode();
  closeDialogs();
  const parameters = Object.fromEntries(new URLSearchParams(query));
  show(title, isOffered?.(caller, parameters) === false ? notOffered() : draw(parameters, caller));
}

/** Answer a bookmark or a typed key that the token does not cover. */
function notOffered() {
  const grants = caller.allow.map((grant, index) => [index > 0 && ", ", code(grant.replace(/^(\w+):$/, "$1"))]);
  return [
    p("Your token does not cover this page. ", grants.length ? ["It has ", grants, "."] : "It is for monitoring only."),
    p(link("overview", {}, "Go to the overview")),
  ];
}

/** Load a new document without the URL fragment. No draft, pending response or other state outlives the old one. */
function discardDocument() {
  removeEventListener("unauthenticated", onUnauthenticated);
  caller = null;
  drafts.clear(); // Otherwise the browser would offer to stay on the page.
  closeDialogs();
  main.remove();
  location.replace(location.pathname);
}

function onUnauthenticated() {
  if (token.get() !== null) sessionStorage.setItem(REJECTED, "true");
  token.forget();
  if (hasUser) discardDocument();
  else askForToken();
}

/** Empty the page at once, although a dialog with a new secret may stay until the user closes it. */
function onRejected() {
  if (!caller) return;
  caller = null;
  drafts.clear();
  show("Signed out", p("The token is invalid, revoked or expired."));
}

/** Let the node reject a revoked token, also on a page that sends no other request. */
const checkToken = () => caller && token.get() !== null && get("/v1/whoami").catch(() => {});

async function watchToken() {
  for (;;) {
    await sleep(TOKEN_CHECK_MS);
    await checkToken();
  }
}

function askForToken() {
  const wasRejected = sessionStorage.getItem(REJECTED) !== null;
  sessionStorage.removeItem(REJECTED);
  for (const tab of tabs) tab.hidden = true;
  const secret = input({ type: "password", required: true, autocomplete: "off", pattern: "[ -~]+" });
  const signIn = () => {
    token.set(secret.value.trim());
    start();
  };
  show(
    "Sign in",
    p("This cluster requires an access token. The token is stored in this tab until you sign out or close the tab."),
    wasRejected && h("p", { className: "card bad", role: "alert" }, "The token is invalid, revoked or expired."),
    form(signIn, field("Token", secret), h("button", {}, "Sign in")),
    note("An administrator creates one on the Tokens page, or with ", code("kvstore token create"), "."),
  );
  secret.focus();
}

async function start() {
  try {
    const identity = await get("/v1/whoami");
    const cluster = await readStatus();
    caller = identity;
    hasUser = true;
    for (const tab of tabs) tab.hidden = PAGES[tab.hash.slice(1)].isOffered?.(caller) === false;
    document.getElementById("cluster").textContent = `cluster ${cluster.cluster_name}`;
    document.getElementById("user").textContent = identity.name ? `, signed in as ${identity.name}` : "";
    showPage();
  } catch (problem) {
    if (problem.status === 401) return;
    const again = h("button", { onclick: start }, "Try again");
    const title = problem.fields?.removed ? "This node was removed" : "Cannot load the cluster's status";
    show("Not available", lostQuorumCard(problem) || card("bad", title, p(problem.message)), again);
  }
}

signOut.onclick = () => {
  token.forget();
  discardDocument();
};
addEventListener("rejected", onRejected);
addEventListener("unauthenticated", onUnauthenticated);
addEventListener("focus", checkToken);
document.addEventListener("visibilitychange", checkToken);
// The browser can keep a document that the user has left, and show it to the next user after Back.
let tokenWhenLeft = null;
addEventListener("pagehide", () => (tokenWhenLeft = token.get()));
addEventListener("pageshow", ({ persisted }) => {
  if (persisted && (!main.isConnected || token.get() !== tokenWhenLeft)) discardDocument();
});
addEventListener("hashchange", () => caller && showPage());
start();
watchToken();
