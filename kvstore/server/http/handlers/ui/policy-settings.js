// Converts the settings of a policy between JSON and text. The node says which settings exist.

import { apiDuration, withoutGrouping } from "./format.js";

/** For each kind of setting, the suffixes that the user may type. The first one that divides a value shows it. */
const SUFFIXES = {
  bytes: { TiB: 2 ** 40, GiB: 2 ** 30, MiB: 2 ** 20, KiB: 2 ** 10, B: 1, "": 1, TB: 1e12, GB: 1e9, MB: 1e6, kB: 1e3 },
  ms: { d: 86_400_000, h: 3_600_000, m: 60_000, s: 1_000, ms: 1 },
};
const KINDS = { bytes: "a size", ms: "a number with a unit (ms, s, m, h or d)" };

export const isConsistencySetting = (setting) => setting.choices?.length > 0;

const suffixesOf = (setting) => Object.entries(SUFFIXES[setting.unit] ?? { "": 1 });

/** Return the exact text of a setting's value, which is empty if it is not set. */
export function settingText(setting, value) {
  if (typeof value !== "number") return value ?? "";
  const [suffix, factor] = suffixesOf(setting).find(([, factor]) => value % factor === 0);
  return `${value / factor}${setting.unit === "bytes" ? " " : ""}${suffix}`;
}

/** Return the value as the node would list it, null for an empty text, or undefined for an invalid one. */
export function parseSetting(setting, text) {
  if (!text.trim()) return null;
  if (setting.choices?.includes(text.trim())) return text.trim();
  // A duration is case-sensitive, because "6M" may be meant as months.
  const normalize = (suffix) => (setting.unit === "ms" ? suffix : suffix?.toLowerCase());
  const plain = (setting.unit === "ms" ? apiDuration(text) : withoutGrouping(text)).trim();
  const [, whole, fraction = "", typed] = plain.match(/^(\d+)(?:\.(\d+))?\s*([a-z]*)$/i) ?? [];
  const [, factor] = suffixesOf(setting).find(([suffix]) => normalize(suffix) === normalize(typed)) ?? [];
  if (!factor || (factor === 1 && fraction)) return undefined;
  const scaled = BigInt(whole + fraction) * BigInt(factor);
  const divisor = 10n ** BigInt(fraction.length);
  // The usage is shown with a fraction, such as 1.2 MiB, which is no whole number of bytes.
  const value = Number((scaled + divisor - 1n) / divisor);
  if (value < setting.minimum || value > setting.maximum) return undefined;
  return setting.unit === "ms" ? settingText(setting, value) : value;
}

export function describeValidInput(setting) {
  const range = `from ${settingText(setting, setting.minimum)} to ${settingText(setting, setting.maximum)}`;
  const words = isConsistencySetting(setting) ? `, or one of these words: ${setting.choices.join(", ")}` : "";
  return `${setting.label} must be ${KINDS[setting.unit] ?? "a whole number"} ${range}${words}.`;
}

/** Return the text of each setting of a policy by name. */
export const settingTexts = (settings, policy) =>
  Object.fromEntries(settings.map((setting) => [setting.name, settingText(setting, policy?.[setting.name])]));

/** Return the text of each setting of a policy by label. */
export const labelledTexts = (settings, policy) =>
  Object.fromEntries(settings.map((setting) => [setting.label, settingText(setting, policy?.[setting.name])]));
