// Shows a new secret once. It is plain text in a dialog, because browsers save the values of form fields.

import { openDialog, whenClosed } from "./dialog.js";
import { button, h, literal, p, row } from "./dom.js";

/** Show the response to a creation or a rotation, and resolve when the secret has left the page. */
export async function showSecret({ name, token }, advice) {
  const select = () => getSelection().selectAllChildren(secret);
  const secret = h("pre", { className: "secret", tabIndex: 0, translate: false, onfocus: select }, token);
  const copyResult = h("p", { ariaLive: "polite" });
  const copy = () => {
    select();
    // Unlike navigator.clipboard, this also works without HTTPS.
    copyResult.textContent = document.execCommand("copy") ? "Copied." : "Cannot copy. Press Ctrl+C instead.";
  };
  const dialog = openDialog(
    ["New secret of ", literal(name)],
    p("Save the secret now, because it is not shown again."),
    secret,
    advice,
    row(button("Copy", copy, "primary"), button("Done", () => dialog.close())),
    copyResult,
  );
  secret.focus();
  // The browser can keep a page that the user has left, and show it again after Back.
  const erase = () => {
    secret.remove();
    dialog.close();
  };
  addEventListener("pagehide", erase);
  await whenClosed(dialog);
  removeEventListener("pagehide", erase);
}
