// Parts of a page that keep themselves up to date.

import { card, h, note, p } from "./dom.js";

const REFRESH_MS = 2_000;

const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
const isPaused = () => document.hidden || document.getElementById("paused").checked;

/** Shows what draw() gives, again and again until it leaves the page. That may have links, but no listeners. */
export function live(subject, draw) {
  const region = h("div", {}, note(`${subject}: asking…`));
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
      if (problem.status === 403) return patch(region, [card("", `${subject}: not allowed`, note(problem.message))]);
      const warning = card("bad", `${subject}: not known now`, p(problem.message));
      patch(region, last ? [warning, last.cloneNode(true)] : [warning]);
    }
    do await sleep(REFRESH_MS);
    while (isPaused() && region.isConnected);
  } while (region.isConnected);
}

/** Replaces only what has changed, so that focus, selection and scrolling stay. */
function patch(parent, children) {
  children.forEach((fresh, index) => {
    const old = parent.childNodes[index];
    if (!old) return parent.append(fresh);
    if (old.className !== fresh.className && old.nodeName === fresh.nodeName) old.className = fresh.className;
    if (old.cloneNode().isEqualNode(fresh.cloneNode())) patch(old, [...fresh.childNodes]);
    else old.replaceWith(fresh);
  });
  while (parent.childNodes.length > children.length) parent.lastChild.remove();
}
