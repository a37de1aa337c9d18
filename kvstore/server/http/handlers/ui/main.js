// The console's entry point. It signs the user in and shows the page that the URL fragment names.

import { administersAny, cancelReads, get, token } from "./api.js";
import { deleteFolderPage } from "./delete-folder.js";
import { closeDialogs } from "./dialog.js";
import { card, code, field, form, h, input, note, p } from "./dom.js";
import { drafts } from "./editor.js";
import { historyPage } from "./history.js";
import { keyPage, newKeyPage } from "./key.js";
import { keysPage } from "./keys.js";
import { levelsPage } from "./levels.js";
import { locksPage, mayUseLocksPage } from "./locks.js";
import { overviewPage } from "./overview.js";
import { placementPage } from "./placement.js";
import { policiesPage } from "./policies.js";
import { referencePage } from "./reference.js";
import { replicasPage } from "./replicas.js";
import { requestsPage } from "./requests.js";
import { tokensPage } from "./token-list.js";
import { usagePage } from "./usage.js";

/**
 * The pages by name. Each `draw` function receives the URL fragment's parameters and the response of /v1/whoami.
 * A page with `isOffered` has a tab only for the callers that this function accepts.
 */
const PAGES = {
  overview: { title: "Overview", draw: overviewPage },
  requests: { title: "Requests", draw: requestsPage },
  keys: { title: "Keys", draw: keysPage },
  key: { title: "Key", draw: keyPage, tab: "keys" },
  new: { title: "New key", draw: newKeyPage, tab: "keys" },
  history: { title: "History of a key", draw: historyPage, tab: "keys" },
  "delete-folder": { title: "Delete a folder", draw: deleteFolderPage, tab: "keys" },
  replicas: { title: "Replicas of a key", draw: replicasPage, tab: "keys" },
  locks: { title: "Locks", draw: locksPage, isOffered: mayUseLocksPage },
  policies: { title: "Policies", draw: policiesPage, isOffered: administersAny },
  tokens: { title: "Tokens", draw: tokensPage, isOffered: administersAny },
  usage: { title: "Usage", draw: usagePage },
  placement: { title: "Key placement", draw: placementPage },
  levels: { title: "Try consistency levels", draw: levelsPage },
  api: { title: "HTTP reference", draw: referencePage },
};

const main = document.querySelector("main");
const tabs = document.querySelectorAll("nav a");
const connectionInfo = document.getElementById("where");
const signOut = document.getElementById("sign-out");
let caller = null;

/** Replace the page's content. Focus moves to the title, or stays on the same form control after a search. */
function show(title, ...content) {
  const controls = () => [...main.querySelectorAll("form :is(input, button)")];
  const before = main.querySelector("h1")?.textContent;
  const focusIndex = before === title ? controls().indexOf(document.activeElement) : -1;
  closeDialogs();
  document.title = `${title} · kvstore console`;
  signOut.hidden = !token.get();
  main.replaceChildren(h("h1", { tabIndex: -1 }, title), h("div", {}, content));
  if (before) (controls()[focusIndex] ?? main.querySelector("h1")).focus();
}

function showPage() {
  const [, name, query] = location.hash.match(/^#?([^?]*)(.*)/);
  const known = Object.hasOwn(PAGES, name) ? name : "overview";
  const { title, draw, tab = known } = PAGES[known];
  for (const link of tabs) link.ariaCurrent = link.hash === `#${tab}` ? "page" : null;
  cancelReads();
  show(title, draw(Object.fromEntries(new URLSearchParams(query)), caller));
}

function askForToken() {
  const wasRejected = token.get() !== null;
  token.forget();
  caller = null;
  connectionInfo.textContent = "";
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
    note("To create a token, run ", code("kvstore token create NAME --allow read --allow lock --allow write:sandbox/")),
  );
  secret.focus();
}

async function start() {
  try {
    const identity = await get("/v1/whoami");
    const cluster = await get("/v1/cluster");
    caller = identity;
    for (const link of tabs) link.hidden = PAGES[link.hash.slice(1)].isOffered?.(caller) === false;
    const signedInAs = identity.name ? `, signed in as ${identity.name}` : "";
    connectionInfo.textContent = `cluster ${cluster.cluster_name}, node ${cluster.node}${signedInAs}`;
    showPage();
  } catch (problem) {
    if (problem.status === 401) return;
    const again = h("button", { onclick: start }, "Try again");
    const accepted = note("Without a quorum, only the root token and tokens with the offline option work.");
    const hint = problem.status === 503 && token.get() && accepted;
    show("Not available", card("bad", "Cannot load the cluster's status", p(problem.message), hint, again));
  }
}

signOut.onclick = () => {
  drafts.clear();
  token.forget();
  askForToken();
};
addEventListener("unauthenticated", askForToken);
addEventListener("hashchange", () => caller && showPage());
start();
