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
from tests.specification.quick_runs import EXAMPLES

TIMEOUT_S = 900
PROCESSES = multiprocessing.get_context("fork")


def run_on_store(store: str, results: Any) -> None:
    specification = import_module("tests.specification.__main__")
    try:
        with redirect_stdout(output := io.StringIO()):
            specification.main([store, f"--examples={EXAMPLES[store]}", "--first"])
        reasons = [line for line in output.getvalue().splitlines() if line.startswith(("MISMATCH", "Too rare"))]
    except Exception as error:
        reasons = [f"the run failed with {error!r}"]
    results.put(f"{store}: {reasons[0][:160]}" if reasons else None)


def run_on_all_stores(mutant: Mutant, directory: str, verdict: Any) -> None:
    """Run the stores side by side in a new process group, and send the first mismatch, or None."""
    os.setpgrp()
    os.environ["PYTEST_DEBUG_TEMPROOT"] = directory
    mutant.install()
    import_module("tests.specification.stores.environments").product_modules()
    import_module("tests.specification.__main__")
    stores, results = [mutant.store] if mutant.store else list(EXAMPLES), PROCESSES.SimpleQueue()
    for store in stores:
        PROCESSES.Process(target=run_on_store, args=(store, results)).start()
    verdict.send(next(filter(None, (results.get() for _ in stores)), None))


def catch(mutant: Mutant) -> bool:
    began_s, (reader, writer) = time.monotonic(), PROCESSES.Pipe(duplex=False)
    with tempfile.TemporaryDirectory(
        ignore_cleanup_errors=True, dir="/dev/shm" if Path("/dev/shm").is_dir() else None
    ) as directory:
        process = PROCESSES.Process(target=run_on_all_stores, args=(mutant, directory, writer))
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
