// Formats numbers, times and sizes for display.

export const number = (value) => value.toLocaleString("en", { maximumFractionDigits: value < 10 ? 1 : 0 });
export const count = (value, noun) => `${number(value)} ${noun}${value === 1 ? "" : "s"}`;
export const percent = (share) => `${Math.round(share * 100)}%`;
export const timestamp = (rfc3339) => rfc3339.replace("T", " ").replace("Z", " UTC");
export const wholeSeconds = (rfc3339) => timestamp(rfc3339.replace(/\.\d+/, ""));
export const clockTime = (unixS) => new Date(unixS * 1000).toISOString().slice(11, 19);
export const millis = (ms) => (ms < 1000 ? `${number(ms)} ms` : `${number(ms / 1000)} s`);

const QUOTED_OR_CODE = /(?<!\w)(?:'[^']*'|"[^"]*"|(?<![^\s(])`([^`]+)`)(?!\w)/g;

/** Replace the backticks around code in a node's message with quotation marks. Quoted keys keep their backticks. */
export const withQuotedCode = (text) => text.replace(QUOTED_OR_CODE, (whole, code) => (code ? `“${code}”` : whole));

const UNIT_MS = { ms: 1, s: 1000, m: 60_000, h: 3_600_000, d: 86_400_000 };

/** Convert a duration in the API's format, such as "1500ms" or "600s", to seconds. Any other text gives NaN. */
export const parseSeconds = (text) => (parseInt(text, 10) * UNIT_MS[text.replace(/^\d+/, "")]) / 1000;

/** Remove the commas between thousands, which `number` writes. */
export const withoutGrouping = (text) => text.replace(/\b\d{1,3}(,\d{3})+(?![\d,])/g, (all) => all.replaceAll(",", ""));

const DURATION_PART = /(\d+(?:\.\d+)?)\s*(ms|min|s|m|h|d)\s*/gy;

/** Convert a typed duration, such as "1 h 30 min" or "1.5h", to the API's format. Any other text stays as it is. */
export function apiDuration(text) {
  const plain = withoutGrouping(text?.trim() ?? "");
  const parts = [...plain.matchAll(DURATION_PART)];
  if (!plain || parts.map(([part]) => part).join("") !== plain) return text;
  const ms = Math.round(parts.reduce((sum, [, amount, unit]) => sum + amount * (UNIT_MS[unit] ?? UNIT_MS.m), 0));
  const [unit, unitMs] = Object.entries(UNIT_MS).findLast(([, each]) => ms % each === 0) ?? [];
  return Number.isSafeInteger(ms) ? `${ms / unitMs}${unit}` : text;
}

export function duration(seconds) {
  const minutes = Math.floor(seconds / 60);
  const both = (large, largeUnit, small, smallUnit) => `${large} ${largeUnit}${small ? ` ${small} ${smallUnit}` : ""}`;
  if (minutes >= 1440) return both(Math.floor(minutes / 1440), "d", Math.floor(minutes / 60) % 24, "h");
  if (minutes >= 60) return both(Math.floor(minutes / 60), "h", minutes % 60, "min");
  return minutes ? both(minutes, "min", Math.floor(seconds % 60), "s") : `${Math.floor(seconds)} s`;
}

/** Describe when a value expires, given the API's field `expires_in`, which is absent for a value without a TTL. */
export const expiry = (seconds) => (seconds === undefined ? "never" : `in ${duration(seconds)}`);

export function size(bytes) {
  const power = Math.min(4, Math.floor(Math.log2(bytes || 1) / 10));
  return `${number(bytes / 1024 ** power)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

/** Format binary data as hexadecimal, with eight bytes on each line. */
export function hexDump(bytes) {
  const pairs = Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0"));
  return pairs.map((pair, index) => pair + (index % 8 === 7 ? "\n" : " ")).join("");
}
