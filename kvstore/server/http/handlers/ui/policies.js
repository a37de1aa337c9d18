// The page that lists the policies, with the usage of their quotas.

import { get } from "./api.js";
import { isReachable } from "./availability.js";
import { exclusive } from "./dialog.js";
import { badge, bar, button, card, field, form, h, input, note, p, pageUrl, propertyList, row, table } from "./dom.js";
import { number, size } from "./format.js";
import { live } from "./live.js";
import { editPolicy, prefixName, readPolicies, removePolicy } from "./policy-changes.js";
import { settingTexts } from "./policy-settings.js";
import { fetchProblems } from "./problems.js";

/** The threshold of the alert KvstoreQuotaFills. */
const NEARLY_FULL = 0.8;

export function policiesPage({ prefix = "" }, caller) {
  const result = h("div", {});
  /** What the dialogs need from this page. `report` shows the outcome of a change. */
  const page = {
    caller,
    isOpen: () => result.isConnected,
    report(outcome) {
      if (!page.isOpen()) return;
      result.replaceChildren(outcome);
      outcome.focus();
      list.refresh();
    },
  };
  const remove = exclusive((policy) => removePolicy(page, policy.prefix));
  const cells = (settings, policy, isRefusing) => {
    const action = (label, run) =>
      Object.assign(button(label, run), { ariaDescription: `The policy of ${policy.prefix || "all keys"}` });
    const quotas = settings.filter((setting) => setting.usage_field && policy[setting.name]);
    return [
      prefixName(policy.prefix),
      propertyList(settingTexts(settings, policy)),
      quotas.length
        ? [quotas.map((setting) => usage(setting, policy)), isRefusing && p(badge("bad", "refuses writes"))]
        : note("No quota"),
      row(action("Edit", () => editPolicy(page, settings, policy)), action("Remove", () => remove(policy))),
    ];
  };
  const list = live("Policies", async () => {
    const reads = [readPolicies(), get("/v1/cluster"), fetchProblems()];
    const [{ policies, settings }, { members }, problems] = await Promise.all(reads);
    // A quota of bytes refuses writes before its usage reaches the limit.
    const refusing = new Set(problems.filter(({ kind }) => kind === "quota-full").map((problem) => problem.prefix));
    const shown = policies.filter((policy) => policy.prefix.startsWith(prefix));
    const rows = shown.map((policy) => cells(settings, policy, refusing.has(policy.prefix)));
    return [
      h("div", {}, missingMembers(members)),
      row(button("New policy", () => editPolicy(page, settings), "primary")),
      shown.length
        ? table(["Prefix", "Settings", "Usage", "Actions"], rows, "policies", shown.map((policy) => policy.prefix))
        : note(prefix ? "No policy matches the filter." : "The prefixes that you administer have no policies."),
    ];
  });
  const filter = input({ value: prefix });
  const search = () => (location.hash = pageUrl("policies", { prefix: filter.value }));
  return [form(search, field("Starts with", filter), h("button", {}, "Filter")), result, list];
}

function missingMembers(members) {
  const names = members.filter((member) => !isReachable(member)).map(({ name }) => name);
  const effect = p(
    "A change needs a majority of every partition's replicas. " +
      "A member that is cut off applies the earlier policy to weak writes.",
  );
  return names.length > 0 && card("warn", `${names.join(", ")} cannot be reached`, effect);
}

function usage(setting, policy) {
  const [used, limit] = [policy[setting.usage_field], policy[setting.name]];
  if (used == null) return note(`The usage of ${setting.name} is not known yet.`);
  const share = Math.min(1, used / limit);
  const [tone, state] = share === 1 ? ["bad", "full"] : share >= NEARLY_FULL ? ["warn", "nearly full"] : [""];
  const noun = setting.usage_field.replace(/_used$/, "");
  const text =
    setting.unit === "bytes" ? `${size(used)} of ${size(limit)}` : `${number(used)} of ${number(limit)} ${noun}`;
  const meter = { role: "meter", ariaLabel: setting.usage_field, ariaValueNow: 100 * share, ariaValueText: text };
  return [p(text, " ", state && badge(tone, state)), h("div", { className: "meter", ...meter }, bar(share, tone))];
}
