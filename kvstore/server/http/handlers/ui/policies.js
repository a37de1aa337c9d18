// The page that lists the policies, with the usage of their quotas.

import { isReachable } from "./availability.js";
import { exclusive, showLateFailure } from "./dialog.js";
import { readCluster } from "./cluster.js";
import { badge, bar, button, card, destructiveButton, field, form, h, input, note, p, pageUrl, row } from "./dom.js";
import { number, parseSeconds, size } from "./format.js";
import { live } from "./live.js";
import { editPolicy, prefixName, readPolicies, removePolicy } from "./policy-changes.js";
import { isConsistencySetting, settingText } from "./policy-settings.js";
import { fetchProblems, toneOf } from "./problems.js";
import { sortableTable, sorted } from "./sorting.js";

const quotasOf = (settings, policy) => settings.filter((setting) => setting.usage_field && policy[setting.name]);
const unitOf = (setting) => setting.usage_field.replace(/_used$/, "");
const shareOf = (setting, policy) => (policy[setting.usage_field] ?? 0) / policy[setting.name];

/** Return the fraction that is used of a policy's fullest quota, or null if it has none. */
function fullestShare(settings, policy) {
  const shares = quotasOf(settings, policy).map((setting) => shareOf(setting, policy));
  return shares.length ? Math.max(...shares) : null;
}

/** The consistency settings share one column, because the table would otherwise be wider than the page. */
const withOwnColumn = (settings) => settings.filter((setting) => !isConsistencySetting(setting));

function consistencyCell(settings, policy) {
  const given = settings.filter((setting) => isConsistencySetting(setting) && policy[setting.name]);
  const text = (name) => (name === "consistency" ? policy[name] : `${name.replace("_", " ")}: ${policy[name]}`);
  return given.length ? given.map(({ name, label }) => h("div", { title: label }, text(name))) : null;
}

function columnsFor(settings) {
  const amount = (value) => (typeof value === "string" ? parseSeconds(value) : value);
  return [
    { label: "Prefix", value: (policy) => policy.prefix },
    ...withOwnColumn(settings).map(({ name, label }) => ({ label, value: (policy) => amount(policy[name]) })),
    { label: "Consistency", value: (policy) => policy.consistency ?? null },
    { label: "Usage", value: (policy) => fullestShare(settings, policy) },
    { label: "Actions" },
  ];
}

export function policiesPage({ prefix = "" }, caller) {
  const result = h("div", {});
  /** What the dialogs need from this page. `report` shows the outcome of a change. */
  const page = {
    caller,
    isOpen: () => result.isConnected,
    report(outcome) {
      if (!page.isOpen()) return outcome.role === "alert" && showLateFailure("Change a policy", outcome, "#policies");
      result.replaceChildren(outcome);
      outcome.focus();
      list.refresh();
    },
  };
  const remove = exclusive((policy) => removePolicy(page, policy.prefix));
  const cells = (settings, policy, problems) => {
    const described = { ariaDescription: `The policy of ${policy.prefix || "all keys"}` };
    const edit = Object.assign(button("Edit", () => editPolicy(page, settings, policy)), described);
    const problemOf = (setting) =>
      problems.find((each) => each.prefix === policy.prefix && each.unit === unitOf(setting));
    return [
      prefixName(policy.prefix),
      ...withOwnColumn(settings).map((setting) => settingCell(setting, policy[setting.name])),
      consistencyCell(settings, policy),
      quotasOf(settings, policy).map((setting) => usage(setting, policy, problemOf(setting))),
      row(edit, Object.assign(destructiveButton("Remove", () => remove(policy)), described)),
    ];
  };
  const draw = ([{ policies, settings }, { members }, problems]) => {
    const columns = columnsFor(settings);
    const shown = sorted("policies", columns, policies.filter((policy) => policy.prefix.startsWith(prefix)));
    const rows = shown.map((policy) => cells(settings, policy, problems));
    return [
      h("div", {}, missingMembers(members)),
      row(button("New policy", () => editPolicy(page, settings), "primary")),
      shown.length
        ? sortableTable("policies", columns, rows, shown.map((policy) => policy.prefix), () => list.redraw())
        : note(prefix ? "No policy matches the filter." : "The prefixes that you administer have no policies."),
    ];
  };
  const list = live("Policies", () => Promise.all([readPolicies(), readCluster(), fetchProblems()]), { draw });
  const filter = input({ value: prefix });
  const search = () => (location.hash = pageUrl("policies", { prefix: filter.value }));
  return [form(search, field("Starts with", filter), h("button", {}, "Filter")), result, list];
}

function settingCell(setting, value) {
  if (value == null) return null;
  return setting.unit === "count" ? number(value) : settingText(setting, value);
}

function missingMembers(members) {
  const names = members.filter((member) => !isReachable(member)).map(({ name }) => name);
  const effect = p(
    "A change needs a majority of every partition's replicas. " +
      "A member that is cut off applies the earlier policy to weak writes.",
  );
  return names.length > 0 && card("warn", `${names.join(", ")} cannot be reached`, effect);
}

function usage(setting, policy, problem) {
  const [used, limit] = [policy[setting.usage_field], policy[setting.name]];
  if (used == null) return note("Not counted yet");
  const share = Math.min(1, used / limit);
  const noun = unitOf(setting);
  const text =
    setting.unit === "bytes" ? `${size(used)} of ${size(limit)}` : `${number(used)} of ${number(limit)} ${noun}`;
  const meter = { role: "meter", ariaLabel: setting.label, ariaValueNow: 100 * share, ariaValueText: text };
  const tone = problem ? toneOf(problem) : "";
  return [
    p(text, problem && [" ", badge(tone, problem.title)]),
    h("div", { className: "meter", ...meter }, bar(share, tone)),
  ];
}
