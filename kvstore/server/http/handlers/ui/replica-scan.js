// Scans for keys whose replicas differ. Each step compares a few pages, and the scan restarts after the last key.

import { get, timeout } from "./api.js";

const PAGE_SIZE = 1_000;
/** The most differing keys that a pass stores. Further keys are only counted. */
const KEPT_MAX = 200;

const newPass = () => ({ after: "", keys: [], different: 0, compared: 0, unresponsive: new Set(), isComplete: false });

export class ReplicaScan {
  #prefix;
  #stepMs;
  #pass = newPass();
  #finished = null;

  constructor(prefix, stepMs) {
    this.#prefix = prefix;
    this.#stepMs = stepMs;
  }

  /** Scan for one step. Return the last complete pass, or the current pass if that has found more differences. */
  async advance() {
    const pass = this.#pass;
    const until = performance.now() + this.#stepMs;
    while (!pass.isComplete && performance.now() < until) await this.#compare(pass);
    if (pass.isComplete) {
      this.#finished = pass;
      this.#pass = newPass();
    }
    return this.#finished && this.#finished.different >= pass.different ? this.#finished : pass;
  }

  async #compare(pass) {
    const query = { prefix: this.#prefix, after: pass.after, limit: PAGE_SIZE, different: true, timeout };
    const page = await get("/v1/replicas", query);
    pass.keys.push(...page.keys.slice(0, KEPT_MAX - pass.keys.length));
    pass.different += page.keys.length;
    pass.compared += page.compared;
    page.unheard.forEach((name) => pass.unresponsive.add(name));
    pass.after = page.next;
    pass.isComplete = page.next === undefined;
  }
}
