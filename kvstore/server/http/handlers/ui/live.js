// Regions of a page that refresh themselves periodically.

import { sleep } from "./api.js";
import { card, h, keyed, note, p } from "./dom.js";

const REFRESH_MS = 2_000;

const isPaused = () => document.hidden || document.getElementById("paused").checked;

/**
 * Create a region that shows the result of draw() and redraws it until the region is removed from the page.
 * Its nodes are reused, so `onclick` is the only event handler that they may have. `refresh()` redraws it at once.
 */
export function live(subject, draw) {
  const region = h("div", {}, note(`${subject}: loading…`));
  let started = 0;
  let shown = 0;
  let isDenied = false;
  const describeFailure = (problem) => {
    isDenied = problem.status === 401 || problem.status === 403;
    if (problem.status === 403) return [card("", `${subject}: permission denied`, note(problem.message))];
    const last = region.querySelector(":scope > [data-key]");
    last?.classList.add("stale");
    return [card("bad", `${subject}: unavailable`, p(problem.message)), last].filter(Boolean);
  };
  region.refresh = async () => {
    const turn = ++started;
    try {
      const content = keyed("content", h("div", { className: "" }, await draw()));
      if (turn > shown) patchKeepingFocus(region, [content]);
    } catch (problem) {
      if (turn > shown) patchKeepingFocus(region, describeFailure(problem));
    }
    shown = Math.max(shown, turn);
  };
  const poll = async () => {
    do {
      await region.refresh();
      do await sleep(REFRESH_MS);
      while (isPaused() && region.isConnected);
    } while (region.isConnected && !isDenied);
  };
  poll();
  return region;
}

function patchKeepingFocus(region, children) {
  const focused = document.activeElement;
  patch(region, children);
  if (focused === document.activeElement) return;
  (focused.isConnected ? focused : document.querySelector("h1")).focus({ preventScroll: true });
}

const keyOf = (node) => node?.dataset?.key;

/** Update the children of an element, replacing only changed nodes so that focus, selection and scrolling are kept. */
function patch(parent, children) {
  const byKey = new Map([...parent.childNodes].map((node) => [keyOf(node), node]));
  children.forEach((fresh, index) => {
    const current = parent.childNodes[index] ?? null;
    const old = keyOf(fresh) === undefined ? current : byKey.get(keyOf(fresh));
    if (!old || keyOf(old) !== keyOf(fresh)) return parent.insertBefore(fresh, current);
    if (old !== current) parent.insertBefore(old, current);
    if (old === fresh) return;
    if (old instanceof HTMLElement && old.nodeName === fresh.nodeName) {
      if (old.className !== fresh.className) old.className = fresh.className;
      old.onclick = fresh.onclick;
    }
    if (old.cloneNode().isEqualNode(fresh.cloneNode())) patch(old, [...fresh.childNodes]);
    else old.replaceWith(fresh);
  });
  while (parent.childNodes.length > children.length) parent.lastChild.remove();
}
