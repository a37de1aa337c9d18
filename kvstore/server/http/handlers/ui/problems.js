// Shows the node's list of problems, which `kvstore status` prints too, with one card for each kind.

import { administersAny, get, may } from "./api.js";
import { badge, card, code, h, link, note, p } from "./dom.js";

const TONES = { critical: "bad", warning: "warn" };
/** A card with more problems than this scrolls, so that it does not hide the other cards. */
const UNSCROLLED_MAX = 3;
const OLDER_NODE = {
  kind: "list-incomplete",
  severity: "warning",
  title: "Problems may be missing",
  cause: "The node that answered runs an older release, which does not list problems.",
  action: "Run `kvstore status`, or open the console of an upgraded node.",
};

let pendingFetch = null;

/** Fetch the list of problems. Concurrent calls share one fetch. */
export function fetchProblems() {
  pendingFetch ??= get("/v1/cluster", { problems: true })
    .catch((error) => (error.status === 400 ? {} : Promise.reject(error)))
    .then(({ problems }) => problems ?? [OLDER_NODE])
    .finally(() => (pendingFetch = null));
  return pendingFetch;
}

export async function problemCards(caller) {
  const problems = await fetchProblems();
  const kinds = [...new Set(problems.map(({ kind }) => kind))];
  return kinds.map((kind) => kindCard(problems.filter((problem) => problem.kind === kind), caller));
}

function kindCard(problems, caller) {
  const { kind, severity, title } = problems[0];
  const tone = TONES[severity] ?? "";
  const list = h("ul", { className: "problems", tabIndex: 0 }, problems.map((each) => item(each, caller)));
  if (problems.length > UNSCROLLED_MAX) list.classList.add("long");
  const element = card(tone, [title, problems.length > 1 && ` (${problems.length})`, " ", badge(tone, severity)], list);
  element.dataset.key = kind;
  return element;
}

function item({ cause, action, prefix, token }, caller) {
  const policyLink = prefix != null && may(caller, "admin", prefix) && link("policies", { prefix }, "Show the policy");
  const tokenLink = token != null && administersAny(caller) && link("tokens", { name: token }, "Show the token");
  const format = (text) => (prefix?.includes("`") ? text : withCommands(text));
  const element = h("li", {}, p(cause.replace(/\.?$/, ".")), note(format(action), " ", policyLink, tokenLink));
  if (policyLink || tokenLink) element.dataset.key = `${prefix} ${action}`; // Unlike the cause, these do not change.
  return element;
}

const withCommands = (text) => text.split("`").map((part, index) => (index % 2 ? code(part) : part));
