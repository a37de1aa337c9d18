// Keeps the start of each problem steady while a load balancer spreads the requests over nodes that first saw it at
// different times. The two limits are those of kvstore/server/problems/starts.py.

/** A node calls a start exact if it saw the problem absent at most this long before. */
const EXACT_GAP_MS = 5_000;
/** After a longer time without a list, a problem may have ended and begun again. */
const CONTINUOUS_GAP_MS = 30_000;

/** For the id of each problem in the latest list, the entry with the best start so far. */
let best = new Map();
let listedMs = 0;

const msBetween = (first, second) => Date.parse(second.since) - Date.parse(first.since);

/** Prefer an exact start, and otherwise the earliest. A much later exact start means that the problem began again. */
function isBetter(fresh, known) {
  if (!known?.since) return true;
  if (known.since_is_exact) return fresh.since_is_exact && msBetween(known, fresh) > EXACT_GAP_MS;
  return fresh.since_is_exact || msBetween(known, fresh) < 0;
}

/** Return the problems of a new list, each with the best start that any node has reported for it. */
export function withSteadyStarts(problems) {
  const earlier = Math.abs(Date.now() - listedMs) <= CONTINUOUS_GAP_MS ? best : new Map();
  listedMs = Date.now();
  best = new Map(problems.map((each) => [each.id, isBetter(each, earlier.get(each.id)) ? each : earlier.get(each.id)]));
  return problems.map((problem) => {
    if (!problem.since) return problem;
    const { since, since_is_exact } = best.get(problem.id);
    const lasted_s = Math.max(0, problem.lasted_s + Math.round(msBetween({ since }, problem) / 1000));
    return { ...problem, since, since_is_exact, lasted_s };
  });
}
