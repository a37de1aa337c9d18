// The dialogs that create, extend, rotate and revoke an access token. Each resolves to a message if it made a change.

import { changeDialog } from "./change-dialog.js";
import { card, checkbox, field, h, input, literal, note, p } from "./dom.js";
import { apiDuration, wholeSeconds, withoutGrouping } from "./format.js";
import { isAdmin, permittedPrefixes } from "./permissions.js";
import { addToken, changeToken, expiryMs } from "./token-api.js";
import { findHarms } from "./token-harms.js";
import { showSecret } from "./token-secret.js";

const textInput = (name, properties) => input({ name, autocomplete: "off", ...properties });

function hintedField(label, control, ...hint) {
  const id = `${control.name}-hint`;
  control.setAttribute("aria-describedby", id);
  return h("div", { className: "hinted" }, field(label, control), Object.assign(note(hint), { id }));
}

function lifetimeField(caller, ifEmpty, required = false) {
  const hint = caller.expires_at
    ? `A time from now, such as 12h or 90d. It cannot end after your own token, at ${wholeSeconds(caller.expires_at)}.`
    : "A time from now, such as 12h or 90d, or never.";
  return hintedField("Lifetime", textInput("expires", { required }), hint, !required && ` ${ifEmpty}`);
}

const renewalField = (caller, required) => lifetimeField(caller, "Leave it empty to keep the expiry time.", required);
const renewalBody = ({ expires, grace }) => ({
  expires: apiDuration(expires),
  grace: grace === "0" ? "0s" : apiDuration(grace),
});
const ownTokenWarning = (text) => card("warn", "You are signed in with this token", p(text));

function describeExpiry({ name, expires_at, expired }) {
  const expiry = expires_at ? `${expired ? "expired" : "expires"} at ${wholeSeconds(expires_at)}` : "never expires";
  return `The token ${name} ${expiry}.`;
}

const describeRenewal = (verb, before, after) =>
  `${expiryMs(after) < expiryMs(before) ? "Lifetime shortened" : verb}. ${describeExpiry(after)}`;

export function createToken(caller) {
  const isLimited = !isAdmin(caller);
  const prefixes = isLimited ? permittedPrefixes(caller, "admin") : ["app/"];
  const rateMax = isLimited && caller.rate;
  return changeDialog({
    title: "New token",
    action: "Create token",
    body: [
      hintedField("Name", textInput("name", { required: true }), "Up to 63 letters, digits or . _ @ -"),
      hintedField(
        "Permissions",
        h("textarea", { name: "allow", rows: 3, required: isLimited, autocapitalize: "off", spellcheck: false }),
        ["One on each line: read, write, lock or admin, and a prefix, such as ", literal(`read:${prefixes[0]}`), ". "],
        "No permission includes another.",
        isLimited && [" You can grant them within ", literal(prefixes.join(", ")), "."],
      ),
      checkbox("Literal prefixes: a * or a space is part of the keys", input({ name: "isLiteral" })),
      lifetimeField(caller, "Leave it empty for the longest lifetime."),
      (!isLimited || caller.offline) &&
        hintedField(
          "Offline time",
          textInput("offline"),
          "Optional. A node without a quorum accepts the token for weak and eventual requests for this long, such as ",
          "24h. A revocation can take as long to reach it.",
          isLimited && ` You can grant at most ${caller.offline}.`,
        ),
      hintedField(
        "Rate limit",
        textInput("rate", { value: rateMax || "", required: Boolean(rateMax) }),
        rateMax ? `Requests at each node, at most ${rateMax}.` : "Optional. Requests at each node, such as 500/s.",
      ),
    ],
    ifUnknown:
      "The token may have been created, but its secret is lost. If the list shows it as created by you, rotate it " +
      "with a grace period of 0. Otherwise create it again.",
    send: ({ name = "", allow, isLiteral, expires, offline, rate }) =>
      addToken({
        name,
        allow: allow?.split(/\s*\n\s*/),
        literal: isLiteral && true,
        expires: expires === "never" ? undefined : apiDuration(expires),
        offline: apiDuration(offline),
        rate: rate && withoutGrouping(rate).replace(/^\d+$/, "$&/s"),
      }),
    async report(created) {
      await showSecret(created);
      return `Created. ${describeExpiry(created)}`;
    },
  });
}

export function extendToken(caller, token) {
  const hasOldSecrets = token.old_secrets_expire_at?.length > 0;
  const graceHint = "Optional. The old secrets keep working for this long from now, such as 1d. 0 ends them.";
  return changeDialog({
    title: ["Extend ", literal(token.name)],
    action: "Extend token",
    body: [
      p(describeExpiry(token), " Its secret stays the same."),
      token.name === caller.name && ownTokenWarning("It cannot give itself a later expiry time than it has."),
      renewalField(caller, !hasOldSecrets),
      hasOldSecrets && hintedField("Grace period", textInput("grace"), graceHint),
    ],
    ifUnknown: "The token may have been extended. It is safe to extend it again.",
    question: ["Shorten the access of ", literal(token.name), "?"],
    answer: "Shorten access",
    findHarms: (fields) => findHarms(caller, token, renewalBody(fields), false),
    send: (fields) => changeToken(token, "PATCH", renewalBody(fields)),
    report: (extended) => describeRenewal("Saved", token, extended),
  });
}

export function rotateToken(caller, token) {
  const isOwn = token.name === caller.name;
  const graceHint = "The replaced secret keeps working for this long. 0 ends all earlier secrets, as after a leak.";
  const lockoutAdvice = "If the new secret is lost, another administrator has to rotate the token again.";
  return changeDialog({
    title: ["Rotate ", literal(token.name)],
    action: "Rotate token",
    body: [
      p(describeExpiry(token), " It gets a new secret, and keeps its permissions and limits."),
      isOwn && ownTokenWarning(`You are signed out when the grace period ends. ${lockoutAdvice}`),
      hintedField("Grace period", textInput("grace", { value: "1d", required: true }), graceHint),
      renewalField(caller, token.expired),
    ],
    ifUnknown:
      "The token may have been rotated, which starts the grace period of its old secret. The new secret is lost. " +
      (isOwn ? "Ask another administrator to rotate it again." : "Rotate it again."),
    question: ["Lock out the users of ", literal(token.name), "?"],
    answer: "Rotate token anyway",
    findHarms: (fields) => findHarms(caller, token, renewalBody(fields), true),
    send: (fields) => changeToken(token, "POST", renewalBody(fields)),
    async report(rotated) {
      await showSecret(rotated, isOwn && p("This tab still has the old secret. Sign in again with the new one."));
      return describeRenewal("Rotated", token, rotated);
    },
  });
}

export function revokeToken(caller, token) {
  return changeDialog({
    title: ["Revoke ", literal(token.name), "?"],
    action: "Revoke token",
    isDestructive: true,
    body: [
      token.name === caller.name && ownTokenWarning("Revoking it signs you out, and you need another one to sign in."),
      p("All its secrets stop working within 5 seconds. This cannot be undone. Tokens that it created stay valid."),
      token.offline && p(`A node that is cut off can accept it for up to ${token.offline}.`),
    ],
    ifUnknown: "The token may have been revoked. If the list still shows it, revoke it again.",
    send: () => changeToken(token, "DELETE"),
    report: () => `Revoked the token ${token.name}.`,
  });
}
