// The search for keys whose replicas differ: through all keys, some pages at a time, and then from the start again.

import { get, timeout } from "./api.js";

const PAGE = 1_000;
/** More are counted, and not kept. */
const KEPT_MAX = 200;

const newPass = () => ({ after: "", keys: [], different: 0, compared: 0, unheard: new Set(), isWhole: false });

export class Survey {
  #prefix;
  #stepMs;
  #pass = newPass();
  #finished = null;

  constructor(prefix, stepMs) {
    this.#prefix = prefix;
    this.#stepMs = stepMs;
  }

  /** Goes on for one step. Gives the last whole pass, or the one under way where that has found more. */
  async advance() {
    const pass = this.#pass;
    const until = performance.now() + this.#stepMs;
    while (!pass.isWhole && performance.now() < until) await this.#compare(pass);
    if (pass.isWhole) [this.#finished, this.#pass] = [pass, newPass()];
    return this.#finished && this.#finished.different >= pass.different ? this.#finished : pass;
  }

  async #compare(pass) {
    const query = { prefix: this.#prefix, after: pass.after, limit: PAGE, different: true, timeout };
    const page = await get("/v1/replicas", query);
    pass.keys.push(...page.keys.slice(0, KEPT_MAX - pass.keys.length));
    pass.different += page.keys.length;
    pass.compared += page.compared;
    page.unheard.forEach((name) => pass.unheard.add(name));
    pass.after = page.next;
    pass.isWhole = page.next === undefined;
  }
}
