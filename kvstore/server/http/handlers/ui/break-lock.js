// Takes a lock away from one holder. The request names the holder's fencing token, which is never reused, and the node
// compares it atomically. A later holder therefore keeps the lock, even if it has the same owner name.

import { Problem, timeout, write } from "./api.js";
import { changeDialog } from "./change-dialog.js";
import { exclusive } from "./dialog.js";
import { alertCard, card, destructiveButton, field, form, h, input, keyName, literal, p, statusCard } from "./dom.js";
import { table } from "./dom.js";

const describe = ({ owner, fence }) => [literal(owner), ` (fencing token ${fence})`];

async function removeHolders(name, fences) {
  if (name === "." || name === "..") {
    throw new Problem(400, "Unsupported name: a browser cannot put it in a URL. Run `kvstore lock break` instead.");
  }
  return write("POST", `/v1/break-lock/${encodeURIComponent(name)}`, { timeout }, `{"fences":[${fences}]}`);
}

/** Create the button for one holder. `show` gets a card with the outcome. */
export function breakButton({ name, permits = 1, holders }, holder, show) {
  const confirm = async () => {
    const outcome = await changeDialog({
      title: ["Break the lock ", keyName(name), "?"],
      action: "Break lock",
      isDestructive: true,
      body: [
        p("This takes the lock away from ", describe(holder), ", and the next waiter gets it."),
        Math.max(permits, holders.length) > 1 && p("The other holders of this semaphore keep their permits."),
        p("The holder keeps working until its next renewal fails. Stop it first, unless it uses fencing tokens."),
      ],
      ifUnknown: "The lock may have been broken. It is safe to try again, because that cannot remove a later holder.",
      send: () => removeHolders(name, [holder.fence]),
      report: (response) => outcomeCard(holder, response),
    });
    if (outcome) show(outcome);
  };
  return Object.assign(destructiveButton("Break", confirm), { ariaLabel: `Break ${name}, held by ${holder.owner}` });
}

function outcomeCard(holder, { name, broken, holders }) {
  if (broken.length) return statusCard(["Broke the lock ", keyName(name), " of ", describe(holder), "."]);
  // This may answer a request that the browser has resent, so the text does not say why the holder is gone.
  return alertCard(
    holders.length ? "The lock has changed hands" : "The lock is already free",
    p(describe(holder), " no longer holds ", keyName(name), "."),
    holders.map((current) => p(describe(current), " keeps the lock.")),
  );
}

/** Create a form that finds the holders of one lock. Unlike the list of locks, it needs only the admin permission. */
export function holderLookup(show) {
  const name = input({ required: true });
  const find = exclusive(async () => {
    try {
      const lock = await removeHolders(name.value, []);
      const rows = lock.holders.map((holder) => [describe(holder), breakButton(lock, holder, show)]);
      show(card("", keyName(lock.name), rows.length ? table(["Holder", "Action"], rows) : p("The lock is free.")));
    } catch (problem) {
      const detail = problem.isUnknown ? "Unavailable: the cluster did not reply. Try again." : problem.message;
      show(alertCard("Cannot read the holders", p(detail)));
    }
  });
  return [
    p("Your token can break locks that it cannot list. Enter the full name of one to see its holders."),
    form(find, field("Lock to break", name), h("button", {}, "Find holders")),
  ];
}
