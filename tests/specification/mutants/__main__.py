"""Runs the examples of `make test-all` on each mutant, and fails unless they catch all mutants.

Only a wrong result counts as a catch. A programming error, a crash or a timeout proves nothing about the mutant's
fault, so such a mutant is reported as broken.
"""

import argparse
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from tests.specification.mutants import FILES, Mutant, load
from tests.specification.mutants.runner import import_specification, run_in_child
from tests.specification.quick_runs import EXAMPLES


def check_mutant(options: argparse.Namespace, mutant: Mutant) -> str:
    runs = [f"{store} {area}" for store, areas in EXAMPLES.items() for area in areas]
    runs.sort(key=lambda run: run != mutant.run)
    began_s = time.monotonic()
    # Patching a fork saves the imports, but misses a fault in a function that has already run during them.
    verdict = run_in_child(mutant, runs[:1], options.timeout, "fork") if mutant.changed_function() else None
    if verdict is None or verdict.status == "MISSED":
        verdict = run_in_child(mutant, runs[:1] if options.no_fallback else runs, options.timeout, "spawn")
    status, reason = verdict
    print(f"{status} {mutant.name} in {time.monotonic() - began_s:.0f} s: {reason}", flush=True)
    return status


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.specification.mutants", description=__doc__)
    parser.add_argument("names", nargs="*", help="run only these mutants")
    parser.add_argument("--file", type=Path, action="append", help="take the mutants from this file instead")
    parser.add_argument("--jobs", type=int, default=1)
    parser.add_argument("--timeout", type=float, default=900, help="the time limit for each mutant, in seconds")
    parser.add_argument("--no-fallback", action="store_true", help="try only the store and area that a mutant names")
    options = parser.parse_args()
    by_name = {mutant.name: mutant for mutant in load(options.file or FILES)}
    if unknown := [name for name in options.names if name not in by_name]:
        parser.error(f"unknown mutants: {', '.join(unknown)}")
    mutants = [by_name[name] for name in options.names or by_name]
    if any(mutant.changed_function() for mutant in mutants):
        import_specification()
    with ThreadPoolExecutor(options.jobs) as pool:
        counts = Counter(pool.map(partial(check_mutant, options), mutants))
    print(
        f"The specification caught {counts['caught']} of {len(mutants)} mutants "
        f"({counts['MISSED']} missed, {counts['BROKEN']} broken)."
    )
    return int(not mutants or counts["caught"] < len(mutants))


if __name__ == "__main__":
    sys.exit(main())
