// The dialogs that create, change and remove a policy.
//
// The node decides whether a change causes a loss, atomically with the change. The browser could not, because a prefix
// can inherit its settings from a policy that the token may not list.

import { get, Problem, timeout, write } from "./api.js";
import { confirmAction, exclusive, failureCard, openDialog } from "./dialog.js";
import {
  alertCard, button, checkbox, field, form, h, input, keyName, note, p, propertyList, row, statusCard,
} from "./dom.js";
import { withQuotedCode } from "./format.js";
import { coveredPrefixes } from "./permissions.js";
import { findHarms } from "./policy-harms.js";
import { describeValidInput, labelledTexts, parseSetting, settingTexts } from "./policy-settings.js";

const PATH = "/v1/policies";
const NO_LOSS = "none";
const IF_UNKNOWN = "The change may be in force on some or all members. Repeat it until it succeeds.";

export const readPolicies = () => get(PATH, { details: true, timeout });

export const prefixName = (prefix) => (prefix ? keyName(prefix) : "all keys");

const withPrefix = (items, prefix) => items.find((item) => item.prefix === prefix);

/** Read one policy before a change. If that fails, the change was certainly not sent. */
async function readPolicy(prefix) {
  const listing = await readPolicies().catch(({ status, message }) => {
    throw new Problem(status, message, { outcome: "not-applied" });
  });
  const [policy, loss] = [listing.policies, listing.losses_on_removal].map((items) => withPrefix(items, prefix));
  return { policy, loss, settings: listing.settings, listing };
}

/**
 * Send a change, and ask about any loss other than `lossId`. Return null if the user does not accept it.
 * `ask` takes the arguments of confirmAction.
 */
async function sendChange({ method, prefix, body, query, lossId = NO_LOSS, isWanted, ask = confirmAction }) {
  for (;;) {
    try {
      return await write(method, PATH, { prefix, accept_loss: lossId, timeout, ...query }, body);
    } catch (problem) {
      if (problem.fields?.code !== "history-loss") throw problem;
      const action = problem.fields.keeps_history ? "Change the settings" : "Keep less history";
      const title = [`${action} for `, prefixName(prefix), "?"];
      if (!isWanted() || !(await ask(title, action, p(problem.fields.warning)))) return null;
      lossId = problem.fields.loss_id;
    }
  }
}

function successCard(verb, prefix, { warnings = [] }, settings = []) {
  const withLabel = (text, { name, label }) => text.replaceAll(`setting ${name} `, `setting "${label}" `);
  const text = settings.reduce(withLabel, withQuotedCode(warnings.join(" ")));
  const card = statusCard([`${verb} the policy of `, prefixName(prefix), ". ", text]);
  if (warnings.length) card.classList.replace("good", "warn");
  return card;
}

function settingControl(setting, value) {
  if (setting.unit !== "choice") return input({ value });
  const option = (choice) => h("option", { value: choice, selected: choice === value }, choice || "Not set");
  return h("select", { ariaLabel: setting.label }, ["", ...setting.choices].map(option));
}

function settingField(setting, control) {
  const example = setting.unit === "bytes" && " Give a size such as 64 KiB or 2 MiB.";
  const help = h("small", { className: "quiet", id: `about-${setting.name}` }, setting.description, example);
  control.setAttribute("aria-describedby", help.id);
  return h("div", { className: "setting" }, field(setting.label, control), help);
}

/** Open the form for a policy, or for a new one if `policy` is undefined. `page` is described in policies.js. */
export function editPolicy(page, settings, policy) {
  const permitted = coveredPrefixes(page.caller, "admin");
  const prefixInput = input({ value: permitted[0] });
  const isLiteral = input({ checked: Boolean(policy) }); // A stored policy stays editable, whatever its prefix is.
  const initialTexts = settingTexts(settings, policy);
  const inputs = new Map(settings.map((setting) => [setting, settingControl(setting, initialTexts[setting.name])]));
  const messages = h("div", {});
  let invalidInput = null;
  let lastSeen = policy;
  let unknown = null;
  let maybeStored = {};

  const show = (card) => {
    if (!dialog.open) return page.report(card);
    messages.replaceChildren(card);
    card.focus();
  };
  const finish = (card) => {
    dialog.close();
    page.report(card);
  };
  const reject = (control, ...reason) => {
    control.ariaInvalid = "true";
    invalidInput = alertCard("Invalid input", p(reason));
    control.closest(".setting").after(invalidInput);
    invalidInput.scrollIntoView({ block: "nearest" });
    control.focus();
  };

  /** Return a warning if the changes would overwrite something that the user has not seen. */
  const findConflict = (prefix, changes, stored) => {
    const seen = lastSeen?.prefix === prefix ? lastSeen : undefined;
    const isUnseen = (name) => ![seen?.[name] ?? null, changes[name]].includes(stored?.[name] ?? null);
    if (!Object.keys(changes).some(isUnseen) && (unknown || !seen === !stored)) return null;
    lastSeen = stored;
    const title = seen ? `The policy was ${stored ? "changed" : "removed"} meanwhile` : "The policy already exists";
    const advice = p("Your changes were not sent. Save again to apply only the settings that you have edited.");
    return alertCard(title, propertyList(labelledTexts(settings, stored)), advice);
  };

  const store = async (prefix, changes) => {
    const progress = note("Saving…");
    messages.replaceChildren(progress);
    /** Ask a question, and then look again for a conflict, because it can stay open for a long time. */
    const ask = async (...question) => {
      progress.hidden = true;
      if (!(await confirmAction(...question))) return false;
      progress.hidden = false;
      const conflict = findConflict(prefix, changes, (await readPolicy(prefix)).policy);
      if (conflict && dialog.open) show(conflict);
      return !conflict && dialog.open;
    };
    try {
      const { policy: stored, listing } = await readPolicy(prefix);
      const conflict = findConflict(prefix, changes, stored);
      const harms = conflict ? [] : await findHarms(page.caller, prefix, changes, listing);
      if (!dialog.open) return;
      if (conflict) return show(conflict);
      const title = ["Refuse requests for ", prefixName(prefix), "?"];
      if (harms.length && !(await ask(title, "Save anyway", harms))) return progress.remove();
      const change = { method: "PATCH", prefix, body: changes, query: isLiteral.checked ? { literal: true } : {} };
      const saved = await sendChange({ ...change, isWanted: () => dialog.open, ask });
      if (!saved) return progress.remove();
      finish(successCard(settings.some(({ name }) => saved[name]) ? "Saved" : "Removed", prefix, saved, settings));
    } catch (problem) {
      if (problem.isUnknown) [unknown, maybeStored, prefixInput.readOnly] = [problem, changes, true];
      show(failureCard("The policy was not saved", problem, unknown, IF_UNKNOWN));
    }
  };

  const save = exclusive(() => {
    invalidInput?.remove();
    for (const control of [prefixInput, ...inputs.values()]) control.ariaInvalid = null;
    const prefix = policy?.prefix ?? prefixInput.value;
    if (!permitted.some((each) => prefix.startsWith(each))) {
      const choices = permitted.map((each, index) => [index > 0 && " or ", keyName(each)]);
      return reject(prefixInput, "With your token, the prefix must start with ", choices, ".");
    }
    const changes = {};
    for (const [setting, control] of inputs) {
      if (control.value === initialTexts[setting.name] && !(setting.name in maybeStored)) continue;
      changes[setting.name] = parseSetting(setting, control.value);
      if (changes[setting.name] === undefined) return reject(control, describeValidInput(setting));
    }
    if (Object.keys(changes).length) return store(prefix, changes);
    if (policy) return finish(statusCard("Nothing was changed."));
    return reject(inputs.get(settings[0]), "Fill in at least one setting.");
  });

  const prefixHelp = { name: "prefix", label: "Prefix", description: "The start of the keys. Leave it empty for all." };
  const editor = form(
    save,
    !policy && [
      settingField(prefixHelp, prefixInput),
      checkbox("Literal prefix: a * or a space is part of the keys", isLiteral),
    ],
    [...inputs].map(([setting, control]) => settingField(setting, control)),
    note("Leave a field empty to set no value here. The policy of a shorter prefix may still apply."),
    note("Keys with history accept only strong writes."),
    messages,
    row(h("button", { className: "primary" }, "Save"), button("Cancel", () => dialog.close())),
  );
  editor.className = "editor";
  const dialog = openDialog(policy ? ["Edit the policy of ", prefixName(policy.prefix)] : "New policy", editor);
}

/** Ask, and remove a policy. Ask again if it has changed while the question was open. */
export async function removePolicy(page, prefix, unknown = null) {
  try {
    let confirmed = null;
    for (;;) {
      const { policy, settings, loss, listing } = await readPolicy(prefix);
      const texts = labelledTexts(settings, policy);
      if (!policy || JSON.stringify(texts) === JSON.stringify(confirmed?.texts)) break;
      const title = ["Remove the policy of ", prefixName(prefix), "?"];
      const body = [confirmed && p("The policy was changed meanwhile."), propertyList(texts), loss && p(loss.warning)];
      const unset = Object.fromEntries(settings.map(({ name }) => [name, null]));
      body.push(await findHarms(page.caller, prefix, unset, listing));
      if (!page.isOpen() || !(await confirmAction(title, "Remove the policy", body))) return;
      confirmed = { texts, lossId: loss?.loss_id };
    }
    if (!confirmed && !unknown) return page.report(statusCard("The policy has already been removed."));
    const result = await sendChange({ method: "DELETE", prefix, lossId: confirmed?.lossId, isWanted: page.isOpen });
    if (result) page.report(successCard("Removed", prefix, result));
  } catch (problem) {
    const unresolved = problem.isUnknown ? problem : unknown;
    const card = failureCard("The policy was not removed", problem, unresolved, IF_UNKNOWN);
    card.append(row(button("Try again", exclusive(() => removePolicy(page, prefix, unresolved)))));
    page.report(card);
  }
}
