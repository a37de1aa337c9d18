// Shows the node's list of problems, which `kvstore status` prints too. The node judges them, and says which belong
// together.

import { shared } from "./api.js";
import { readStatus } from "./cluster.js";
import { badge, card, code, h, keyed, link, note, p } from "./dom.js";
import { duration, wholeSeconds } from "./format.js";
import { mayAll, maySome } from "./permissions.js";
import { withSteadyStarts } from "./problem-starts.js";
import { managesItself } from "./token-api.js";

const TONES = { critical: "bad", warning: "warn" };
/** More cards of one kind than this go into a list that scrolls, so that they do not hide the other kinds. */
const UNSCROLLED_MAX = 3;

/** For each `page` of a problem, a function that returns the link to it, unless the caller cannot use that page. */
const LINKS = {
  placement: () => link("placement", {}, "Show the placement"),
  policies: ({ prefix }, caller) =>
    prefix != null && mayAll(caller, "admin", prefix) && link("policies", { prefix }, "Show the policy"),
  requests: () => link("requests", {}, "Show the requests"),
  tokens: ({ token }, caller) =>
    maySome(caller, "admin") &&
    (token !== caller.name || managesItself(caller)) &&
    link("tokens", token ? { name: token } : {}, token ? "Show the token" : "Show the tokens"),
  usage: (_, caller) => maySome(caller, "read") && link("usage", {}, "Show what takes the space"),
};

/** Fetch the cluster with its `problems` and its `health`. */
export const fetchJudgement = shared(async () => {
  const cluster = await readStatus({ problems: true });
  return { ...cluster, problems: withSteadyStarts(cluster.problems) };
});

export const fetchProblems = async () => (await fetchJudgement()).problems;

export const toneOf = ({ severity }) => TONES[severity] ?? "";

/** Draw a card for each main problem. `consequence` goes on the first card that concerns a replica. */
export function problemCards(problems, caller, consequence) {
  const groups = [...groupBy(problems, ({ id, part_of }) => part_of ?? id)].map(([id, entries]) => ({
    own: entries.filter((entry) => entry.id === id),
    effects: entries.filter((entry) => entry.id !== id),
  }));
  const first = groups.find(({ own, effects }) => [...own, ...effects].some((entry) => entry.affects_replica));
  const draw = (group) => problemCard(group, caller, group === first && consequence);
  return [...groupBy(groups, ({ own }) => own[0].kind)].map(([kind, similar]) => {
    if (similar.length <= UNSCROLLED_MAX) return similar.map(draw);
    const ariaLabel = `${similar[0].own[0].title}: ${similar.length} problems`;
    const list = h("div", { className: "problems", role: "group", ariaLabel, tabIndex: 0 }, similar.map(draw));
    return keyed(`all ${kind}`, h("div", {}, note(ariaLabel), list));
  });
}

function groupBy(items, keyOf) {
  const groups = new Map();
  for (const item of items) groups.set(keyOf(item), [...(groups.get(keyOf(item)) ?? []), item]);
  return groups;
}

function problemCard({ own, effects }, caller, consequence) {
  const [main] = own;
  const target = Object.hasOwn(LINKS, main.page) && LINKS[main.page](main, caller);
  const effect = (each) => h("li", {}, h("b", {}, nameOf(each)), ". ", each.detail, " ", since(each, "span"));
  const element = card(
    toneOf(main),
    [nameOf(main), " ", badge(toneOf(main), main.severity)],
    h("div", {}, since(main, "p"), own.map(({ detail }) => p(detail)), consequence),
    h("div", {}, effects.length > 0 && [note("Related:"), h("ul", {}, effects.map(effect))]),
    h("div", {}, [...new Set(own.map(({ action }) => action))].map((action) => p(nextStep({ ...main, action })))),
    main.manual && note("In the manual: ", code(main.manual)),
    target ? p(target) : null,
  );
  element.classList.add("problem");
  return keyed(main.id, element);
}

const nameOf = ({ title, member }) => (member ? `${title}: ${member}` : title);

function since({ since: start, since_is_exact: isExact, lasted_s: seconds }, tag) {
  if (!start) return null;
  const time = h("time", { dateTime: start }, wholeSeconds(start));
  return h(tag, { className: "quiet" }, isExact ? "Since " : "At least since ", time, ` (${duration(seconds)})`);
}

/** Return a problem's action with its commands as code. A backtick in a prefix would be taken for a delimiter. */
export const nextStep = ({ action, prefix }) =>
  prefix?.includes("`") ? action : action.split("`").map((part, index) => (index % 2 ? code(part) : part));
