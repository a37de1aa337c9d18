// Draws the cluster's request rate, latency and errors for the last 15 minutes, from the history that the nodes keep.

import { get } from "./api.js";
import { card, cards, h, note } from "./dom.js";
import { clockTime, count, duration, millis, number } from "./format.js";

const PERIOD_S = 900;
const TICK_S = 300;

function svg(tag, attributes, ...children) {
  const element = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...children);
  return element;
}

export async function trafficCharts() {
  const history = await get("/v1/stats/history");
  const { points, missing, interval_s: intervalS } = history;
  const peak = (field) => Math.max(0, ...points.map((point) => point[field] ?? 0));
  const sum = (field) => points.reduce((total, point) => total + (point[field] ?? 0), 0);
  const highlight = (field, text) => (sum(field) ? h("b", { className: field }, text) : text);
  const denied = highlight("denied", `${number(sum("denied"))} denied`);
  const errors = [highlight("errors", count(sum("errors"), "failed request")), " and ", denied];
  const legend = [h("b", { className: "p50_ms" }, "median"), " and ", h("b", { className: "p99_ms" }, "p99")];
  const latency = peak("p99_ms") ? [legend, `, up to ${millis(peak("p99_ms"))}`] : "No requests";
  return [
    cards(
      card("", "Requests per second", note(`Up to ${number(peak("per_s"))}`), chart(history, ["per_s"], number)),
      card("", "Latency", note(latency), chart(history, ["p99_ms", "p50_ms"], millis)),
      card("", `Errors per ${intervalS} s`, note(errors), chart(history, ["denied", "errors"], number)),
    ),
    missing.length > 0 && note(`The charts do not include ${missing.join(", ")}, which reported no figures.`),
    restartNote(history),
  ];
}

/** Name the members that started during the period that a response of /v1/stats or /v1/stats/history covers. */
export function restartNote({ recently_started: uptimes = {} }) {
  const starts = Object.entries(uptimes).map(([name, uptimeS]) => `${name} started ${duration(uptimeS)} ago`);
  return starts.length > 0 && note(`${starts.join(", ")}. A restart removes a node's earlier figures.`);
}

/** Return the smallest of 1, 2, 5, 10, 20 and so on that is at least `value`. */
function axisMaximum(value) {
  const power = 10 ** Math.floor(Math.log10(Math.max(1, value)));
  return [1, 2, 5, 10].map((factor) => factor * power).find((maximum) => maximum >= value);
}

/** Draw one line for each field of the points. An interval without a measurement leaves a gap. */
function chart({ points, now_s: nowS, interval_s: intervalS }, fields, format) {
  const maximum = axisMaximum(Math.max(0, ...points.flatMap((point) => fields.map((field) => point[field] ?? 0))));
  const x = (point) => Math.round(point.start_s - nowS + PERIOD_S);
  const line = (field) => {
    const measured = points.filter((point) => Number.isFinite(point[field]));
    const steps = measured.map((point, index) => {
      const command = measured[index - 1]?.start_s === point.start_s - intervalS ? "L" : "M";
      const y = (100 - (100 * point[field]) / maximum).toFixed(1);
      return `${command}${x(point)} ${y}H${Math.min(PERIOD_S, x(point) + intervalS)}`;
    });
    return svg("path", { class: field, d: steps.join("") });
  };
  const tooltip = (point) => {
    const values = fields.map((field) => (Number.isFinite(point[field]) ? format(point[field]) : "–"));
    const text = `${clockTime(point.start_s)} UTC: ${values.toReversed().join(", ")}`;
    return svg("rect", { x: x(point), width: intervalS, height: 100 }, svg("title", {}, text));
  };
  const lastTickS = Math.floor(nowS / TICK_S) * TICK_S;
  const ticks = Array.from({ length: PERIOD_S / TICK_S }, (_, index) => lastTickS - index * TICK_S).reverse();
  const gridLine = (unixS) => svg("line", { x1: x({ start_s: unixS }), x2: x({ start_s: unixS }), y2: 100 });
  const tickLabel = (unixS) => {
    const label = h("time", {}, clockTime(unixS).slice(0, 5));
    label.style.left = `${(100 * x({ start_s: unixS })) / PERIOD_S}%`;
    return label;
  };
  const frame = { viewBox: `0 0 ${PERIOD_S} 100`, preserveAspectRatio: "none", "aria-hidden": true };
  return h(
    "div",
    { className: "chart" },
    h("small", {}, h("span", {}, format(maximum)), h("span", {}, "UTC")),
    svg("svg", frame, ...ticks.map(gridLine), ...fields.map(line), ...points.map(tooltip)),
    h("small", { className: "axis" }, ticks.map(tickLabel)),
  );
}
