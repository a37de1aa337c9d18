// Helpers that build DOM elements. Strings always become text nodes, so keys, values and owners cannot inject markup.

/** Create an element. Children may be nested arrays, and children that are false, null or undefined are skipped. */
export function h(tag, properties, ...children) {
  const element = Object.assign(document.createElement(tag), properties);
  element.append(...children.flat(Infinity).filter((child) => child !== false && child != null));
  return element;
}

export const p = (...children) => h("p", {}, children);
export const heading = (...children) => h("h2", {}, children);
export const code = (text) => h("code", {}, text);
export const note = (...children) => h("p", { className: "quiet" }, children);
export const cards = (...children) => h("div", { className: "cards" }, children);
export const row = (...children) => h("div", { className: "row" }, children);
export const button = (label, onclick, className = "") => h("button", { type: "button", onclick, className }, label);
/** Create a button that leads to a deletion or a similar loss. It must come last in its row. */
export const destructiveButton = (label, onclick) => button(label, onclick, "destructive");
export const field = (label, input) => h("label", { className: "field" }, label, input);
export const checkbox = (label, input) => h("label", {}, Object.assign(input, { type: "checkbox" }), " ", label);
export const input = (properties) => h("input", { autocapitalize: "off", spellcheck: false, ...properties });

/** The tone of a badge or card is "good", "warn", "bad" or "". It sets a colour, which must only reinforce the text. */
export const badge = (tone, text) => h("span", { className: `badge ${tone}` }, text);
export const card = (tone, title, ...body) => h("section", { className: `card ${tone}` }, heading(title), body);
/** Create a card for an error. Screen readers announce it, and it can take the focus. */
export const alertCard = (title, ...body) => Object.assign(card("bad", title, body), { role: "alert", tabIndex: -1 });
export const statusCard = (text) => h("p", { className: "card good", role: "status", tabIndex: -1 }, text);

export const pageUrl = (page, query) => `#${page}?${new URLSearchParams(query)}`;
export const link = (page, query, ...children) => h("a", { href: pageUrl(page, query) }, children);

const escaped = (character) => `\\u{${character.codePointAt(0).toString(16)}}`;

/** Show untrusted text, such as a value. Invisible and text-direction characters are shown as escape sequences. */
export const literal = (text) => h("bdi", {}, text.replace(/[\p{Cc}\p{Cf}]/gu, escaped));

/** Show a key's name. Unusual spaces and a space at either end are escaped too, so that similar keys look different. */
export const keyName = (name) => literal(name.replace(/^ | $|[^\S ]/g, escaped));

export function form(submit, ...children) {
  const onsubmit = (event) => {
    event.preventDefault();
    submit();
  };
  return h("form", { onsubmit }, children);
}

/** Give an element an identity among its siblings, by which a live region finds it again after a refresh. */
export function keyed(key, element) {
  if (key !== undefined) element.dataset.key = key;
  return element;
}

/** Create a table. In a live region, rows with buttons need `keys`, or the focus could end up on another row's. */
export function table(columns, rows, kind = "", keys = []) {
  const cell = (content, index) => {
    const element = h("td", {}, content);
    element.dataset.label = columns[index];
    return element;
  };
  const head = h("thead", {}, h("tr", {}, columns.map((name) => h("th", { scope: "col" }, name))));
  const body = h("tbody", {}, rows.map((cells, index) => keyed(keys[index], h("tr", {}, cells.map(cell)))));
  return h("div", { className: `table ${kind}` }, h("table", {}, head, body));
}

/** Create a list of names and values, omitting the names that have no value. */
export function propertyList(byName) {
  const known = Object.entries(byName).filter(([, value]) => value);
  return h("dl", {}, known.map(([name, value]) => [h("dt", {}, name), h("dd", {}, value)]));
}

/** Create a horizontal bar whose width is `share`, a fraction from 0 to 1. */
export function bar(share, tone = "") {
  const element = h("span", { className: `bar ${tone}` });
  element.style.width = `${Math.round(share * 100)}%`;
  return element;
}
