// The choices of the consistency page besides the level: R, W, a bound on staleness, a minimum version and a session.

import { checkbox, field, form, h, input, note } from "./dom.js";
import { apiDuration } from "./format.js";
import { Session } from "./level-requests.js";

const NAMED_COUNTS = ["one", "local", "quorum", "all"];

/** Return the form as `view`, and functions that read it. The node validates the values. */
export function levelOptions() {
  const counts = h("datalist", { id: "replica-counts" }, NAMED_COUNTS.map((value) => h("option", { value })));
  const [r, w] = [input({ placeholder: "default" }), input({ placeholder: "default" })];
  for (const control of [r, w]) control.setAttribute("list", counts.id);
  const bound = input({ value: "2s" });
  const atLeast = input({ placeholder: "any" });
  let session = null;
  const inSession = input({ onchange: () => (session = inSession.checked ? new Session() : null) });

  const fields = form(
    () => {},
    [field("R", r), field("W", w), field("Maximum staleness", bound), field("Minimum version", atLeast)],
    checkbox("Use a session", inSession),
  );
  fields.className = "level-options";
  const help = note(
    "R and W are how many replicas a read and a write wait for: a number, one, local, quorum or all. " +
      "A read in a session returns nothing older than what the session has written or read.",
  );

  function queryFor(method, level) {
    const given = (name, control) => (control.value.trim() ? { [name]: control.value.trim() } : {});
    const minimum = given("at-least", atLeast);
    if (level === "bounded") return { "max-staleness": apiDuration(bound.value.trim()), ...minimum };
    const replicas = method === "GET" ? given("r", r) : given("w", w);
    return { ...(level !== "default" && { consistency: level }), ...replicas, ...minimum };
  }

  return { view: [fields, counts, help], queryFor, session: () => session };
}
