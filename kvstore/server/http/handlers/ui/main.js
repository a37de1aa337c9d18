// The frame: finds out who asks, and shows the page that the address names behind its #.

import { get, token } from "./api.js";
import { card, code, field, form, h, input, note, p } from "./dom.js";
import { keyPage } from "./key.js";
import { keysPage } from "./keys.js";
import { levelsPage } from "./levels.js";
import { locksPage } from "./locks.js";
import { overviewPage } from "./overview.js";
import { placementPage } from "./placement.js";
import { requestsPage } from "./requests.js";

/** Each is drawn from the parameters in the address, and from what /v1/whoami says of the caller. */
const PAGES = {
  overview: { title: "Overview", draw: overviewPage },
  requests: { title: "Requests", draw: requestsPage },
  keys: { title: "Keys", draw: keysPage },
  key: { title: "Replicas of a key", draw: keyPage, tab: "keys" },
  locks: { title: "Locks", draw: locksPage },
  placement: { title: "Where keys live", draw: placementPage },
  levels: { title: "Try the levels", draw: levelsPage },
};

const main = document.querySelector("main");
const tabs = document.querySelectorAll("nav a");
const where = document.getElementById("where");
const signOut = document.getElementById("sign-out");
let caller = null;

/** The focus goes to the title; after a search it stays at its place in the form. */
function show(title, ...content) {
  const controls = () => [...main.querySelectorAll("form :is(input, button)")];
  const before = main.querySelector("h1")?.textContent;
  const place = before === title ? controls().indexOf(document.activeElement) : -1;
  document.title = `${title} · kvstore console`;
  signOut.hidden = !token.get();
  main.replaceChildren(h("h1", { tabIndex: -1 }, title), h("div", {}, content));
  if (before) (controls()[place] ?? main.querySelector("h1")).focus();
}

function showPage() {
  const [, name, query] = location.hash.match(/^#?([^?]*)(.*)/);
  const known = Object.hasOwn(PAGES, name) ? name : "overview";
  const { title, draw, tab = known } = PAGES[known];
  for (const one of tabs) one.ariaCurrent = one.hash === `#${tab}` ? "page" : null;
  show(title, draw(Object.fromEntries(new URLSearchParams(query)), caller));
}

function askForToken() {
  const wasRefused = token.get() !== null;
  token.forget();
  caller = null;
  where.textContent = "";
  const secret = input({ type: "password", required: true, autocomplete: "off", pattern: "[ -~]+" });
  const signIn = () => {
    token.set(secret.value.trim());
    start();
  };
  show(
    "Sign in",
    p("This cluster asks for a token. It is kept in this tab, until you sign out or close it."),
    wasRefused && h("p", { className: "card bad", role: "alert" }, "That token is wrong, revoked or expired."),
    form(signIn, field("Token", secret), h("button", {}, "Sign in")),
    note("This makes one: ", code("kvstore token create NAME --allow read --allow lock --allow write:sandbox/")),
  );
  secret.focus();
}

async function start() {
  try {
    const who = await get("/v1/whoami");
    const cluster = await get("/v1/cluster");
    caller = who;
    where.textContent = `cluster ${cluster.cluster_name}, seen from ${cluster.node}${who.name ? ` as ${who.name}` : ""}`;
    showPage();
  } catch (problem) {
    if (problem.status === 401) return;
    const again = h("button", { onclick: start }, "Try again");
    const hint = problem.status === 503 && token.get() && note("A node without a majority takes only the root token.");
    show("Not available", card("bad", "This node can't show the cluster now", p(problem.message), hint, again));
  }
}

signOut.onclick = () => {
  token.forget();
  askForToken();
};
addEventListener("unauthenticated", askForToken);
addEventListener("hashchange", () => caller && showPage());
start();
