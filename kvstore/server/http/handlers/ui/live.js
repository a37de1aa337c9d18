// Regions of a page that refresh themselves periodically.

import { sleep } from "./api.js";
import { card, h, note, p } from "./dom.js";

const REFRESH_MS = 2_000;

const isPaused = () => document.hidden || document.getElementById("paused").checked;

/**
 * Create a region that shows the result of draw() and redraws it until the region is removed from the page.
 * The content may contain links but no event listeners, because its nodes are cloned and reused.
 */
export function live(subject, draw) {
  const region = h("div", {}, note(`${subject}: loading…`));
  refresh(region, subject, draw);
  return region;
}

async function refresh(region, subject, draw) {
  let last = null;
  do {
    try {
      const drawn = h("div", {}, await draw());
      last = Object.assign(drawn.cloneNode(true), { className: "stale" });
      patch(region, [drawn]);
    } catch (problem) {
      if (problem.status === 403) {
        return patch(region, [card("", `${subject}: permission denied`, note(problem.message))]);
      }
      const warning = card("bad", `${subject}: unavailable`, p(problem.message));
      patch(region, last ? [warning, last.cloneNode(true)] : [warning]);
    }
    do await sleep(REFRESH_MS);
    while (isPaused() && region.isConnected);
  } while (region.isConnected);
}

/** Update the children of an element, replacing only changed nodes so that focus, selection and scrolling are kept. */
function patch(parent, children) {
  children.forEach((fresh, index) => {
    const old = parent.childNodes[index];
    if (!old) return parent.append(fresh);
    const isSameKind = old instanceof HTMLElement && old.nodeName === fresh.nodeName;
    if (isSameKind && old.className !== fresh.className) old.className = fresh.className;
    if (old.cloneNode().isEqualNode(fresh.cloneNode())) patch(old, [...fresh.childNodes]);
    else old.replaceWith(fresh);
  });
  while (parent.childNodes.length > children.length) parent.lastChild.remove();
}
