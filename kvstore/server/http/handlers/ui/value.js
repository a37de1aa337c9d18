// Converts stored values between bytes and the text that the console shows or edits. No conversion loses a byte.

import { h, note } from "./dom.js";
import { hexDump, size } from "./format.js";

const DUMPED_BYTES_MAX = 1_024;
/** A browser needs many seconds to lay out megabytes of text, so only this much is shown. */
const SHOWN_CHARACTERS_MAX = 200_000;
/** Larger binary values are too slow to edit as hexadecimal. They can only be replaced with a file. */
const HEX_EDITED_BYTES_MAX = 32 << 10;
/** Deeper JSON is not indented further, because the indentation would grow with the square of the depth. */
const INDENT_LEVELS_MAX = 20;
/** A text area turns a carriage return into a line feed, so the editor shows this symbol in its place. */
const CR_SYMBOL = "␍";
const JSON_TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"|\{\s*\}|\[\s*\]|[{}[\],:]|[^\s{}[\],:"]+/g;

const encode = (text) => new TextEncoder().encode(text);

/** Return the bytes of an API object that has the field `value` or `value_base64`. */
export const bytesOf = ({ value = "", value_base64: base64 }) =>
  base64 ? Uint8Array.from(atob(base64), (byte) => byte.charCodeAt(0)) : encode(value);

export function toBase64(bytes) {
  let binary = "";
  for (let at = 0; at < bytes.length; at += 8_192) binary += String.fromCharCode(...bytes.subarray(at, at + 8_192));
  return btoa(binary);
}

/** Return the bytes as text, or null if they are not UTF-8 or contain control characters. */
export function textOf(bytes) {
  try {
    const text = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(bytes);
    return /[^\P{Cc}\t\r\n]/u.test(text) ? null : text;
  } catch {
    return null;
  }
}

/** Return the reason why the text is not JSON, or null if it is JSON. A byte order mark is allowed. */
export function jsonError(text) {
  try {
    JSON.parse(text.replace(/^\uFEFF/, ""));
    return null;
  } catch (error) {
    return error.message;
  }
}

/** Return true if the text is a JSON object or array. */
export const isJsonDocument = (text) => /^\s*[{[]/.test(text) && !jsonError(text);

/** Indent valid JSON. Only white space changes, so large numbers, escapes and duplicate names stay as they are. */
export function formatJson(text) {
  let depth = 0;
  const newLine = (step) => `\n${"  ".repeat(Math.min((depth += step), INDENT_LEVELS_MAX))}`;
  const layOut = (token) => {
    if (token === "{" || token === "[") return token + newLine(1);
    if (token === "}" || token === "]") return newLine(-1) + token;
    if (token === ",") return token + newLine(0);
    return token === ":" ? ": " : token;
  };
  return text.match(JSON_TOKEN).map(layOut).join("");
}

/** Show a value as indented JSON, as text or as hexadecimal. `totalBytes` is larger if `bytes` is only the start. */
export function valueView(bytes, totalBytes = bytes.length) {
  if (!totalBytes) return note("The value is empty.");
  const text = textOf(bytes);
  const shown = text === null ? bytes.subarray(0, DUMPED_BYTES_MAX) : bytes;
  const formatted = text === null ? hexDump(shown) : isJsonDocument(text) ? formatJson(text) : text;
  return [
    h("pre", { tabIndex: 0 }, formatted.slice(0, SHOWN_CHARACTERS_MAX)),
    formatted.length > SHOWN_CHARACTERS_MAX && note("Showing only the start. Download the value to see all of it."),
    text === null && note("Binary, shown as hexadecimal."),
    text !== null && formatted !== text && note("JSON, indented for display."),
    shown.length < totalBytes && note(`Showing the first ${size(shown.length)} of ${size(totalBytes)}.`),
  ];
}

/** Return the `text` with which a value is edited, a `hint` that explains it, and `toBytes` to convert it back. */
export function editableForm(bytes) {
  const text = textOf(bytes);
  if (text !== null && !text.includes("\r")) return { text, toBytes: encode, hint: "" };
  if (text !== null && !/\r(?!\n)|(?<!\r)\n/.test(text)) {
    const toBytes = (edited) => encode(edited.replaceAll("\n", "\r\n"));
    return { text: text.replaceAll("\r\n", "\n"), toBytes, hint: "Lines are saved with CRLF endings." };
  }
  if (text !== null && !text.includes(CR_SYMBOL)) {
    const toBytes = (edited) => encode(edited.replaceAll(CR_SYMBOL, "\r"));
    return { text: text.replaceAll("\r", CR_SYMBOL), toBytes, hint: `${CR_SYMBOL} stands for a carriage return.` };
  }
  if (bytes.length > HEX_EDITED_BYTES_MAX) {
    const hint = `Binary, ${size(bytes.length)}: too large to edit here. Load a file to replace it.`;
    return { text: "", toBytes: () => bytes, hint, isHex: true, isReadOnly: true };
  }
  return { text: hexDump(bytes), toBytes: parseHex, hint: "Binary, edited as hexadecimal.", isHex: true };
}

function parseHex(text) {
  const groups = text.split(/\s+/);
  if (groups.some((group) => group.length % 2 || /[^0-9a-f]/i.test(group))) {
    throw new Error("Invalid hexadecimal: write each byte as two digits, such as 0a ff. Nothing was saved.");
  }
  return Uint8Array.from(groups.join("").match(/../g) ?? [], (pair) => parseInt(pair, 16));
}
