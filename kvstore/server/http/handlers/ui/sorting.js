// Tables that the user sorts by selecting the heading of a column.

import { button, table } from "./dom.js";

const NEXT_DIRECTION = { ascending: "descending", descending: undefined };
const collator = new Intl.Collator("en", { numeric: true });

/** The chosen column and direction, with at most one entry for each kind of table. A reload of the page clears them. */
const orders = new Map();

function compare(a, b) {
  if (typeof a === "string") return collator.compare(a, b);
  return a < b ? -1 : Number(a > b);
}

/** Return true if the user has chosen an order for a kind of table. */
export const isSorted = (kind) => orders.has(kind);

/**
 * Return the items in the chosen order. Equal items keep their order, and those without a value come last.
 * Each column has a `label`, and if it can be sorted, a function `value` that returns an item's text or number.
 */
export function sorted(kind, columns, items) {
  const { label, direction } = orders.get(kind) ?? {};
  const value = columns.find((column) => column.label === label)?.value;
  if (!value) return items;
  const sign = direction === "ascending" ? 1 : -1;
  const byValue = ([a], [b]) => (a == null || b == null ? (a == null) - (b == null) : sign * compare(a, b));
  return items.map((item) => [value(item), item]).sort(byValue).map(([, item]) => item);
}

/** Create a table whose headings switch from ascending to descending to the default order, and then call `onSort`. */
export function sortableTable(kind, columns, rows, keys, onSort) {
  const element = table(columns.map(({ label }) => label), rows, `${kind} sortable`, keys);
  element.querySelectorAll("th").forEach((header, index) => {
    const { label, value } = columns[index];
    if (!value) return;
    const current = orders.get(kind)?.label === label ? orders.get(kind).direction : undefined;
    const sort = () => {
      const direction = current ? NEXT_DIRECTION[current] : "ascending";
      if (direction) orders.set(kind, { label, direction });
      else orders.delete(kind);
      onSort();
    };
    header.ariaSort = current ?? "none";
    header.replaceChildren(button(label, sort));
  });
  return element;
}
