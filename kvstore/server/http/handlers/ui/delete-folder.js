// The page that deletes all keys of a folder and its subfolders, after a confirmation.

import { get, timeout } from "./api.js";
import { showLateFailure } from "./dialog.js";
import { alertCard, button, code, confirmRow, h, keyName, note, p, pageUrl, row, statusCard } from "./dom.js";
import { breadcrumbs } from "./folders.js";
import { count } from "./format.js";
import { writeOnce } from "./writes.js";

/** A plan for this time describes the policies that are in force now, whatever the browser's clock says. */
const END_OF_TIME = "9999-01-01T00:00:00Z";

const remove = (path, query) => writeOnce("DELETE", path, query);

export function deleteFolderPage({ prefix = "" }) {
  const page = location.hash;
  const content = h("div", {});
  const show = (element) => {
    content.replaceChildren(element);
    element.focus();
  };
  const back = () => (location.hash = pageUrl("keys", { prefix }));

  /** Repeat a request for each part of the folder while this page is open. Return the sum of a response field. */
  const sumOverFolder = async (request, path, field, describeProgress) => {
    let total = 0;
    let after = "";
    do {
      show(note(describeProgress(count(total, "key"))));
      const response = await request(path, { prefix, after, consistency: "strong", timeout });
      total += response[field];
      after = response.next;
    } while (after !== undefined && content.isConnected);
    return total;
  };
  const fail = (title, ...reasons) => show(alertCard(title, reasons, row(button("Try again", ask))));
  const ask = async () => {
    try {
      const total = await sumOverFolder(get, "/v1/count", "count", (keys) => `Counting: ${keys} so far…`);
      if (!total) return show(statusCard("The folder has no keys."));
      const actions = confirmRow(`Delete ${count(total, "key")}`, deleteAll, back);
      const scope = p("This deletes every key that starts with ", keyName(prefix), ", including any added meanwhile.");
      show(alertCard(`Delete ${count(total, "key")}?`, scope, await describeHistory(prefix), actions));
    } catch (problem) {
      fail("Cannot count the keys", p(problem.message));
    }
  };
  const deleteAll = async () => {
    try {
      const progress = (keys) => `Deleting: ${keys} so far. Leaving this page stops the deletion.`;
      show(statusCard(`Deleted ${count(await sumOverFolder(remove, "/v1/kv", "deleted", progress), "key")}.`));
    } catch (problem) {
      const title = problem.isUnknown ? "Outcome unknown" : "Cannot delete the whole folder";
      fail(title, p(problem.message), p("Some or all keys may have been deleted. Try again to count the rest."));
      if (!content.isConnected) showLateFailure(["Delete the folder ", keyName(prefix)], content.firstChild, page);
    }
  };

  if (!prefix) return alertCard("No folder is selected");
  ask();
  return [breadcrumbs(prefix), content];
}

/** Say whether a deletion would be recorded. The plan of a rollback tells, and needs only the read permission. */
async function describeHistory(prefix) {
  try {
    const plan = await get("/v1/history", { prefix, at: END_OF_TIME, timeout });
    if (plan.is_covered === undefined) return p("Only keys whose prefix keeps history can be restored.");
    if (!plan.is_covered) return p("History is off for some or all keys of this folder. They cannot be restored.");
    const command = code("kvstore rollback --prefix");
    return p("This folder has history. ", command, " can restore the values for as long as its policy keeps them.");
  } catch (problem) {
    if (problem.status === 404) return p("This folder has no history, so the keys cannot be restored.");
    return p(`Cannot tell whether this folder has history. ${problem.message}`);
  }
}
