// The tokens page, which lists the access tokens that the caller manages.

import { get } from "./api.js";
import { badge, button, card, field, form, h, input, literal, note, p, row, statusCard } from "./dom.js";
import { destructiveButton } from "./dom.js";
import { count, duration, number, parseSeconds, wholeSeconds } from "./format.js";
import { live } from "./live.js";
import { isSorted, sortableTable, sorted } from "./sorting.js";
import { expiryMs, fetchTokens, mayRenew } from "./token-api.js";
import { createToken, extendToken, revokeToken, rotateToken } from "./token-forms.js";

const PAGE_SIZE = 50;
/** Nodes do not ask to renew a token whose lifetime is shorter than a day, but it does expire soon. */
const SOON_S = 86_400;
const COLUMNS = [
  { label: "Name", value: ({ name }) => name },
  { label: "Permissions", value: ({ allow }) => allow.join(" ") },
  { label: "Expires", value: expiryMs },
  { label: "Rate limit", value: ({ rate }) => (rate ? parseInt(rate, 10) : Infinity) },
  { label: "Offline time", value: ({ offline }) => (offline ? parseSeconds(offline) : 0) },
  { label: "Actions" },
];

const expiresSoon = (token) => !token.expired && (token.needs_renewal || token.secondsLeft < SOON_S);
const urgency = (token) => (expiresSoon(token) ? 2 : Number(token.expired));
const byUrgency = (a, b) => urgency(b) - urgency(a) || (expiresSoon(a) ? a.secondsLeft - b.secondsLeft : 0);

export function tokensPage({ name = "" }, signedIn) {
  // The search text stays out of the URL, because it could be a pasted secret.
  const searchInput = input({ type: "search", value: name, autocomplete: "off" });
  const result = h("div", {});
  let searchText = name;
  let pageIndex = 0;
  let caller = signedIn;
  let isCallerCurrent = false; // A change of the caller's own token alters what it may grant.

  const run = (action, token) => async () => {
    const message = await action(caller, token);
    result.replaceChildren(message ? statusCard(message) : "");
    if (message) result.firstChild.focus();
    isCallerCurrent = false;
    list.refresh();
  };
  const turnTo = (index) => {
    pageIndex = index;
    list.redraw();
  };
  const search = () => {
    searchText = searchInput.value.trim();
    pageIndex = 0;
    list.refresh();
  };
  const read = async () => {
    if (!isCallerCurrent) caller = await get("/v1/whoami");
    isCallerCurrent = true;
    return fetchTokens();
  };
  const draw = (tokens) => {
    const matches = (text) => text.toLowerCase().includes(searchText.toLowerCase());
    const found = tokens.filter((token) => [token.name, ...token.allow].some(matches));
    found.sort((a, b) => (b.name === searchText) - (a.name === searchText) || byUrgency(a, b));
    const pages = Math.ceil(found.length / PAGE_SIZE);
    const index = Math.max(0, Math.min(pageIndex, pages - 1));
    const shown = sorted("tokens", COLUMNS, found).slice(index * PAGE_SIZE, (index + 1) * PAGE_SIZE);
    const rows = shown.map((token) => tokenRow(token, caller, run));
    const scope = pages > 1 && isSorted("tokens") && " The order covers all pages.";
    return [
      note(summary(tokens), searchText && ` The search found ${number(found.length)}.`, scope),
      h("div", {}, caller.old_secret && oldSecretWarning(caller), pages > 1 && pager(index, pages, turnTo)),
      rows.length > 0 && sortableTable("tokens", COLUMNS, rows, shown.map(({ name }) => name), () => turnTo(0)),
    ];
  };
  const list = live("Tokens", read, { draw });
  return [
    !caller.name && card("warn", "Access control is off", p("Tokens take effect once the nodes have a root token.")),
    form(
      search,
      field("Name or permission", searchInput),
      h("button", {}, "Search"),
      button("New token", run(createToken), "primary"),
    ),
    result,
    list,
  ];
}

function summary(tokens) {
  const soon = tokens.filter(expiresSoon).length;
  const expired = tokens.filter((token) => token.expired).length;
  const parts = [soon && `${number(soon)} expiring soon`, expired && `${number(expired)} expired`];
  return `${[count(tokens.length, "token"), ...parts.filter(Boolean)].join(", ")}.`;
}

function oldSecretWarning({ expires_at }) {
  const advice = `It stops working at ${wholeSeconds(expires_at)}. Sign out, and sign in with the new secret.`;
  return card("warn", "You are signed in with an old secret", p(advice));
}

/** The buttons wrap around at both ends, because a button that became disabled would lose the focus. */
function pager(index, pages, turnTo) {
  return row(
    button("Previous page", () => turnTo((index + pages - 1) % pages)),
    button("Next page", () => turnTo((index + 1) % pages)),
    p(`Page ${index + 1} of ${pages}`),
  );
}

function tokenRow(token, caller, run) {
  const { name, allow, created_by, offline, rate } = token;
  const action = (label, open, create = button) =>
    Object.assign(create(label, run(open, token)), { ariaLabel: `${label} ${name}` });
  const renewal = mayRenew(caller, token) && [action("Extend", extendToken), action("Rotate", rotateToken)];
  return [
    [
      p(literal(name), " ", name === caller.name && badge("", "signed in")),
      created_by && note("created by ", literal(created_by)),
    ],
    allow.length ? allow.map((grant) => p(literal(grant.replace(/^(\w+):$/, "$1")))) : "none",
    expiryCell(token),
    rate ?? "none",
    offline ?? "none",
    row(renewal, action("Revoke", revokeToken, destructiveButton)),
  ];
}

function expiryCell(token) {
  const { expires_at, expired, secondsLeft, old_secrets_expire_at: graceEnds = [] } = token;
  const timeLeft = expires_at ? `in ${duration(secondsLeft)} ` : "never";
  return [
    p(expired ? badge("bad", "expired") : timeLeft, expiresSoon(token) && badge("warn", "expires soon")),
    expires_at && note(wholeSeconds(expires_at)),
    graceEnds.map((end) => note(`An old secret works until ${wholeSeconds(end)}.`)),
  ];
}
