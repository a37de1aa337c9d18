// Regions of a page that refresh themselves periodically.

import { sleep } from "./api.js";
import { card, h, keyed, note, p } from "./dom.js";

const REFRESH_MS = 2_000;

const isPaused = () => document.hidden || document.getElementById("paused").checked;

/**
 * Create a region that shows the result of read() and refreshes it until the region is removed from the page.
 * Its nodes are reused, so `onclick` is the only event handler that they may have. `refresh()` reads again at once.
 *
 * With `draw`, read() returns data for that function, and `redraw()` draws the same data again without a request.
 * With `isMinor`, a failure takes one line instead of a card.
 */
export function live(subject, read, { draw = (content) => content, isMinor = false } = {}) {
  const region = h("div", {}, note(`${subject}: loading…`));
  let started = 0;
  let shown = 0;
  let isDenied = false;
  let data;
  let failure = null;
  const describeFailure = (problem) => {
    isDenied = problem.status === 401 || problem.status === 403;
    if (problem.status === 403) return [card("", `${subject}: permission denied`, note(problem.message))];
    // A removed node will not recover, so its earlier content must not stay.
    const last = problem.fields?.removed ? null : region.querySelector(":scope > [data-key]");
    last?.classList.add("stale");
    const title = `${subject}: unavailable`;
    return [isMinor ? note(`${title}. This page keeps trying, and names the cause at its top.`) : card("bad", title, p(problem.message)), last].filter(Boolean);
  };
  region.redraw = () => {
    const fresh = keyed("content", h("div", { className: failure ? "stale" : "" }, draw(data)));
    patchKeepingFocus(region, failure ? [region.firstChild, fresh] : [fresh]);
  };
  region.refresh = async () => {
    const turn = ++started;
    try {
      const result = await read();
      if (turn > shown) {
        [data, failure] = [result, null];
        region.redraw();
      }
    } catch (problem) {
      if (turn > shown) {
        failure = problem;
        patchKeepingFocus(region, describeFailure(problem));
      }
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
      if (old.ariaSort !== fresh.ariaSort) old.ariaSort = fresh.ariaSort;
      old.onclick = fresh.onclick;
    }
    if (old.cloneNode().isEqualNode(fresh.cloneNode())) patch(old, [...fresh.childNodes]);
    else old.replaceWith(fresh);
  });
  while (parent.childNodes.length > children.length) parent.lastChild.remove();
}
