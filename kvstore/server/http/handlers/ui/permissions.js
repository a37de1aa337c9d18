// Tells what the caller, as described by /v1/whoami, may do, so that the console offers nothing else.

import { keyName, link, note } from "./dom.js";

/** Return the prefixes for which the caller has a permission. */
export function permittedPrefixes(caller, permission) {
  const label = `${permission}:`;
  return caller.allow.filter((grant) => grant.startsWith(label)).map((grant) => grant.slice(label.length));
}

/** Return the prefixes under which a permission covers every key. One for `app` covers `app/`, but not `apple`. */
export const coveredPrefixes = (caller, permission) =>
  permittedPrefixes(caller, permission).map((prefix) => prefix.replace(/[\p{L}\p{N}\p{M}]$/u, "$&/"));

/** Return true if the caller has a permission for one key or lock name. */
export const may = (caller, permission, key) =>
  permittedPrefixes(caller, permission).includes(key) || mayAll(caller, permission, key);

/** Return true if the caller has a permission for all keys that start with a prefix. */
export const mayAll = (caller, permission, prefix) =>
  coveredPrefixes(caller, permission).some((covered) => prefix.startsWith(covered));

/** Return true if the caller has a permission for at least some keys that start with a prefix. */
export const maySome = (caller, permission, prefix = "") =>
  coveredPrefixes(caller, permission).some((covered) => prefix.startsWith(covered) || covered.startsWith(prefix));

export const isAdmin = (caller) => mayAll(caller, "admin", "");

/** Say that a permission covers nothing under the prefix that was asked for, and link to what it does cover. */
export function outsideNote(caller, permission, page) {
  const links = permittedPrefixes(caller, permission).map((prefix) => link(page, { prefix }, keyName(prefix)));
  if (!links.length) return note(`Your token has no ${permission} permission, so nothing is listed here.`);
  const list = links.map((each, index) => [index > 0 && ", ", each]);
  return note(`Your token's ${permission} permission covers only `, list, ".");
}
