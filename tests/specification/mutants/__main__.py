"""Runs the specification on each mutant with the settings of `make test`, and fails unless it catches all of them."""

from __future__ import annotations

import argparse
import io
import multiprocessing
import os
import signal
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import redirect_stdout, suppress
from importlib import import_module
from pathlib import Path
from typing import Any

from tests.specification.mutants import FILES, Mutant, load
from tests.specification.quick_runs import ALL_EXAMPLES, EXAMPLES

TIMEOUT_S = 900
PROCESSES = multiprocessing.get_context("fork")


def mismatch_in(run: str) -> str | None:
    store, _, area = run.partition(" ")
    try:
        with redirect_stdout(output := io.StringIO()):
            import_module("tests.specification.__main__").main([store, "--first", f"--area={area}"])
        reasons = [line for line in output.getvalue().splitlines() if line.startswith("MISMATCH")]
    except Exception as error:
        reasons = [f"the run failed with {error!r}"]
    return f"{run}: {reasons[0][:160]}" if reasons else None


def try_all_runs(mutant: Mutant, directory: str, verdict: Any) -> None:
    """Send the first mismatch, or None. The caller ends this process and its children as one process group."""
    os.setpgrp()
    os.environ["PYTEST_DEBUG_TEMPROOT"] = directory
    mutant.install()
    import_module("tests.specification.stores.environments").product_modules()
    examples = ALL_EXAMPLES if mutant.run.startswith("namespaced-") else EXAMPLES
    runs = [f"{store} {area}" for store, areas in examples.items() for area in areas]
    verdict.send(next(filter(None, map(mismatch_in, sorted(runs, key=lambda run: run != mutant.run))), None))


def catch(mutant: Mutant) -> bool:
    began_s, (reader, writer) = time.monotonic(), PROCESSES.Pipe(duplex=False)
    with tempfile.TemporaryDirectory(
        ignore_cleanup_errors=True, dir="/dev/shm" if Path("/dev/shm").is_dir() else None
    ) as directory:
        process = PROCESSES.Process(target=try_all_runs, args=(mutant, directory, writer))
        process.start()
        writer.close()
        try:
            reason = reader.recv() if reader.poll(TIMEOUT_S) else "the specification did not end"
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.join()
    print(
        f"{'caught' if reason else 'MISSED'} {mutant.name} in {time.monotonic() - began_s:.0f} s: {reason}", flush=True
    )
    return bool(reason)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.specification.mutants", description=__doc__)
    parser.add_argument("names", nargs="*", help="run only these mutants")
    parser.add_argument("--file", type=Path, action="append", help="take the mutants from this file instead")
    parser.add_argument("--jobs", type=int, default=1)
    options = parser.parse_args()
    mutants = [each for each in load(options.file or FILES) if each.name in (options.names or [each.name])]
    with ThreadPoolExecutor(options.jobs) as pool:
        caught = sum(pool.map(catch, mutants))
    print(f"The specification caught {caught} of {len(mutants)} mutants.")
    return int(not mutants or caught < len(mutants))


if __name__ == "__main__":
    sys.exit(main())
