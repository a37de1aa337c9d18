// The page that deletes all keys of a folder and its subfolders, after a confirmation.

import { get, sleep, timeout } from "./api.js";
import { confirmAction, openDialog, showLateFailure, whenClosed } from "./dialog.js";
import { alertCard, button, code, h, keyName, note, p, pageUrl, row, statusCard } from "./dom.js";
import { breadcrumbs } from "./folders.js";
import { count } from "./format.js";
import { newIdempotencyKey, writeOnce } from "./writes.js";

/** A plan for this time describes the policies that are in force now, whatever the browser's clock says. */
const END_OF_TIME = "9999-01-01T00:00:00Z";

/** A request of a prefix delete ends within twice its timeout. */
const REQUEST_MS_MAX = 2000 * parseFloat(timeout);

/** A count or a deletion gives up when its requests have failed for this long, without any progress. */
const STALL_MS = 30_000;
const PAUSE_MS = 500;

/** Return a function that pauses after a failure, or throws it if it is lasting or if the work has stalled. */
function stallLimit(isWanted) {
  let giveUpAtMs;
  return async (problem) => {
    giveUpAtMs ??= performance.now() + STALL_MS;
    const isTransient = problem.isUnknown || [429, 503, 504].includes(problem.status);
    if (!isTransient || performance.now() > giveUpAtMs) throw problem;
    await sleep(PAUSE_MS);
    if (!isWanted()) throw problem;
  };
}

/** Count one part of the folder. The first request is not repeated, so that an outage is reported soon. */
async function countPart(query, pauseAfter) {
  for (;;) {
    try {
      const { count: keys, next } = await get("/v1/count", query);
      return { keys, next };
    } catch (problem) {
      if (!query.after) throw problem;
      await pauseAfter(problem);
    }
  }
}

/**
 * Delete one part of the folder. `isLowerBound` means that a request has failed halfway, so `keys` may be too low.
 * A request in doubt could delete keys that are written later, so it is repeated with its key until it has ended.
 */
async function deletePart(query, pauseAfter, hasBegun) {
  let [key, endsByMs, isLowerBound] = [newIdempotencyKey(), Infinity, false];
  for (;;) {
    try {
      const { deleted, next } = await writeOnce("DELETE", "/v1/kv", query, undefined, key);
      return { keys: deleted, next, isLowerBound };
    } catch (problem) {
      const { deleted, code: errorCode } = problem.fields;
      if (deleted) return { keys: deleted, next: query.after, isLowerBound: true };
      hasBegun ||= problem.isUnknown;
      if (!hasBegun) throw problem;
      await pauseAfter(problem);
      if (errorCode === "outcome-unknown") endsByMs = Math.min(endsByMs, performance.now() + REQUEST_MS_MAX);
      if (performance.now() > endsByMs) [key, endsByMs, isLowerBound] = [newIdempotencyKey(), Infinity, true];
    }
  }
}

export function deleteFolderPage({ prefix = "" }) {
  const page = location.hash;
  const content = h("div", {});
  const show = (element) => {
    content.replaceChildren(element);
    element.focus();
  };
  const back = () => content.isConnected && (location.hash = pageUrl("keys", { prefix }));

  /** Count or delete each part of the folder while this page is open. Return the number of keys, and it as a text. */
  const sumOverFolder = async (runPart, showProgress) => {
    let [total, after, bound] = [0, "", ""];
    do {
      showProgress(bound + count(total, "key"));
      const query = { prefix, after, consistency: "strong", timeout };
      const part = await runPart(query, stallLimit(() => content.isConnected), Boolean(total || after));
      total += part.keys;
      after = part.next;
      if (part.isLowerBound) bound = "at least ";
    } while (after !== undefined && content.isConnected);
    return { total, text: bound + count(total, "key") };
  };
  const fail = (title, ...reasons) => show(alertCard(title, reasons, row(button("Try again", ask))));
  const ask = async () => {
    // The count is modal too, or the second half of a double tap would reach whatever this page has at that place.
    const progress = note();
    const counting = openDialog("Counting the keys", progress, row(button("Cancel", () => counting.close())));
    whenClosed(counting).then(() => counting.returnValue || back());
    try {
      const { total } = await sumOverFolder(countPart, (keys) => (progress.textContent = `${keys} so far…`));
      const history = total && (await describeHistory(prefix));
      if (!counting.open) return;
      counting.close("counted");
      if (!total) return show(statusCard("The folder has no keys."));
      const scope = p("This deletes every key that starts with ", keyName(prefix), ", including any added meanwhile.");
      const action = `Delete ${count(total, "key")}`;
      if (await confirmAction(`${action}?`, action, scope, history)) deleteAll();
      else back();
    } catch (problem) {
      counting.close("failed");
      fail("Cannot count the keys", p(problem.message));
    }
  };
  const deleteAll = async () => {
    try {
      const progress = (keys) => show(note(`Deleting: ${keys} so far. Leaving this page stops the deletion.`));
      show(statusCard(`Deleted ${(await sumOverFolder(deletePart, progress)).text}.`));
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
