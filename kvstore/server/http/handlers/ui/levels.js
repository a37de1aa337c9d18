// The page for trying the consistency levels. It sends real requests and shows their outcomes and the key's replicas.

import { readCluster } from "./cluster.js";
import { confirmAction } from "./dialog.js";
import { badge, card, cards, code, field, form, h, heading, input, keyName, literal, note, p, table } from "./dom.js";
import { millis } from "./format.js";
import { levelOptions } from "./level-options.js";
import { attempt } from "./level-requests.js";
import { live } from "./live.js";
import { health } from "./members.js";
import { may, maySome, permittedPrefixes } from "./permissions.js";
import { compareReplicas } from "./replicas.js";
import { readKey, readStrongOrWeak } from "./store.js";

const LEVELS = {
  strong: "Needs a majority of the key's replicas. A read sees every earlier strong write.",
  weak: "Needs one replica. A read may return a stale value.",
  eventual: "A write is accepted even if no replica is reachable. A read may return a stale value.",
  bounded: "A read misses no strong write that is older than the maximum staleness. It takes no R.",
  default: "Names no level, so the policy of the key decides, or else the node's default.",
};
const ACTIONS = { Write: "PUT", Read: "GET", Delete: "DELETE" };
const permissionFor = (action) => (action === "Read" ? "read" : "write");
const HISTORY_ROWS = 8;
const COLUMNS = ["Request", "Key", "Outcome", "Latency", "Receipt", "Response"];

export function levelsPage(_, caller) {
  const [readable, writable] = ["read", "write"].map((permission) => permittedPrefixes(caller, permission));
  const prefix = writable.find((each) => may(caller, "read", each)) ?? writable[0] ?? readable[0];
  const ownKey = `${prefix}${prefix && !prefix.endsWith("/") ? "/" : ""}console/try`;
  const key = input({ value: ownKey, required: true, pattern: "(?!\\.\\.?$).*", title: "Any key except . and .." });
  const value = input({ value: "hello" });
  const options = levelOptions();
  const results = h("div", {}, note("No requests sent yet."));
  // On a phone the table is far below the buttons, so this part stays at the bottom of the window.
  const [status, latestDetail] = [h("p", { role: "status" }), h("div", {})];
  const latest = h("div", { className: "latest", hidden: true }, status, latestDetail);
  const replicas = h("div", {});
  const history = [];
  const levelCards = h("div", {});
  let acceptedKey = ownKey;

  const showReplicas = (name) => {
    const view = may(caller, "read", name) && live("Replicas", () => compareReplicas(name));
    replicas.replaceChildren(...(view ? [heading("What each replica stores"), view] : []));
  };
  const run = async (action, level) => {
    if (!key.reportValidity()) return;
    const [name, text] = [key.value, value.value];
    if (action !== "Read" && name !== acceptedKey && name !== ownKey) {
      if (!(await confirmChange(action, name))) return;
      acceptedKey = name;
    }
    const request = `${level} ${action.toLowerCase()}`;
    [latest.hidden, status.textContent, latestDetail.textContent] = [false, `${request}: sent…`, ""];
    const query = options.queryFor(ACTIONS[action], level);
    const session = options.session();
    const { tone, outcome, detail, receipt, latencyMs } = await attempt(ACTIONS[action], name, query, text, session);
    status.textContent = `${request}: ${outcome}`;
    const texts = [millis(latencyMs), ...[detail ?? []].flat().map((each) => each.textContent)];
    latestDetail.replaceChildren(literal(texts.join(" · ")));
    const named = Object.entries(query).filter(([each]) => each !== "consistency").map((pair) => pair.join("="));
    const described = [request, [...named, ...(session ? ["in a session"] : [])].map((each) => note(each))];
    history.unshift([described, keyName(name), badge(tone, outcome), millis(latencyMs), receiptView(receipt), detail]);
    history.splice(HISTORY_ROWS);
    results.replaceChildren(table(COLUMNS, history, "attempts"));
    showReplicas(name);
  };
  const levelCard = ([level, meaning]) => {
    const button = (action) => {
      const className = action === "Delete" ? "destructive" : "";
      return h("button", { ariaLabel: `${action} ${level}`, className, onclick: () => run(action, level) }, action);
    };
    const offered = level === "bounded" ? ["Read"] : Object.keys(ACTIONS);
    const actions = offered.filter((action) => may(caller, permissionFor(action), key.value));
    if (!actions.length) return null;
    return card("", level, h("div", { className: "row" }, actions.map(button)), note(meaning));
  };
  key.oninput = () => {
    const isCovered = may(caller, "read", key.value) || may(caller, "write", key.value);
    const content = isCovered ? cards(Object.entries(LEVELS).map(levelCard)) : p("Your token does not cover this key.");
    levelCards.replaceChildren(content);
  };

  key.oninput();
  showReplicas(ownKey);
  const needsMajority = caller.name && caller.name !== "root" && !caller.offline;
  return [
    live("Members", memberStatus),
    needsMajority ? note("A node without a majority cannot verify your token, so all levels fail there.") : null,
    form(() => {}, field("Key", key), maySome(caller, "write") && field("Value", value)),
    options.view,
    levelCards,
    [latest, heading("Results"), results, replicas],
  ];
}

/** Ask before the first change of a key that the user has typed, unless it certainly does not exist. */
async function confirmChange(action, key) {
  const read = await readStrongOrWeak((level, cancel) => readKey(key, level, cancel)).catch(() => null);
  if (read?.consistency === "strong" && !read.result) return true;
  const verb = action === "Write" ? "Overwrite" : "Delete";
  const state = read?.result ? "This key has a value." : "This key may have a value.";
  const effect = p(`${state} This page replaces or deletes it without a conflict check, and does not ask again.`);
  return confirmAction([`${verb} `, keyName(key), "?"], `${verb} the key`, effect);
}

async function memberStatus() {
  const { members, node } = await readCluster();
  return [
    p(`These are real requests to ${node}. The receipt of each one says which replicas acknowledged it.`),
    h("p", { className: "row" }, members.map((member) => h("span", {}, `${member.name} `, health(member)))),
  ];
}

const receiptView = (receipt) => receipt && p(receipt.split(", ").map((field) => [code(field), " "]));
