// The page that deletes all keys of a folder and its subfolders, after a confirmation.

import { get, remove, timeout } from "./api.js";
import { alertCard, button, h, keyName, note, p, pageUrl, row, statusCard } from "./dom.js";
import { breadcrumbs } from "./folders.js";
import { count } from "./format.js";

export function deleteFolderPage({ prefix = "" }) {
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
      const response = await request(path, { prefix, after, timeout });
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
      const actions = row(button(`Delete ${count(total, "key")}`, deleteAll, "danger"), button("Cancel", back));
      const scope = p("This deletes every key that starts with ", keyName(prefix), ", including any added meanwhile.");
      const risk = p("Only keys whose prefix keeps history can be restored.");
      show(alertCard(`Delete ${count(total, "key")}?`, scope, risk, actions));
    } catch (problem) {
      fail("Cannot count the keys", p(problem.message));
    }
  };
  const deleteAll = async () => {
    try {
      const progress = (keys) => `Deleting: ${keys} so far. Leaving this page stops the deletion.`;
      show(statusCard(`Deleted ${count(await sumOverFolder(remove, "/v1/kv", "deleted", progress), "key")}.`));
    } catch (problem) {
      fail("Cannot delete the whole folder", p(problem.message), p("Some keys may have been deleted."));
    }
  };

  if (!prefix) return alertCard("No folder is selected");
  ask();
  return [breadcrumbs(prefix), content];
}
