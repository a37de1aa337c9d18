"""Runs the examples of `make test` on each mutant, and fails unless they catch all mutants.

Only a wrong result counts as a catch. A programming error, a crash or a timeout proves nothing about the mutant's
fault, so such a mutant is reported as broken.
"""

from __future__ import annotations

import argparse
import gc
import io
import logging
import multiprocessing
import os
import re
import signal
import sys
import tempfile
import time
import traceback
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from importlib import import_module
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Literal, NamedTuple

import structlog

from tests.specification.mutants import FILES, Mutant, load
from tests.specification.quick_runs import EXAMPLES, SEED

PROCESSES = multiprocessing.get_context("fork")
LIBRARIES = ("aiohttp.web", "django.core.cache", "django.test", "limits", "pytest", "time_machine")
"""These are slow to import, so the runner imports them once, before it forks."""
PROGRAMMING_ERROR = re.compile(r"\b(Name|UnboundLocal|Attribute|Type|Import|ModuleNotFound)Error\b.*")


class Verdict(NamedTuple):
    status: Literal["caught", "MISSED", "BROKEN"]
    reason: str


def capture_logs() -> io.StringIO:
    """Collect the logged errors. A node turns an exception into status 500, so only its log shows the cause."""
    log = io.StringIO()
    logging.basicConfig(stream=log, level=logging.ERROR)
    structlog.configure(
        processors=[structlog.dev.ConsoleRenderer(colors=False, exception_formatter=structlog.dev.plain_traceback)],
        logger_factory=structlog.WriteLoggerFactory(log),
    )
    return log


def run_examples(mutant: Mutant, runs: list[str]) -> Verdict:
    gc.disable()  # Collections would slow down the imports.
    mutant.install()
    import_module("tests.specification.stores.environments").product_modules()
    import_module("tests.specification.__main__").configure_process()
    gc.enable()
    full_run, log = import_module("tests.specification.full_run").full_run, capture_logs()
    for store, area in map(str.split, runs):
        for outcome in full_run(store, area, SEED, EXAMPLES[store][area], Counter()):
            example = f"{store} {area}, example {outcome.example.seed}"
            if outcome.has_crashed:
                return Verdict("BROKEN", f"{example}: {outcome.mismatch}")
            if error := PROGRAMMING_ERROR.search(f"{log.getvalue()}\n{outcome.mismatch}"):
                return Verdict("BROKEN", f"{example}: {error[0]:.160}")
            if outcome.mismatch:
                return Verdict("caught", f"{example}: {str(outcome.mismatch).splitlines()[0]:.160}")
    return Verdict("MISSED", "All examples passed.")


def run_child(mutant: Mutant, runs: list[str], directory: str, verdicts: Connection) -> None:
    os.setpgrp()  # The parent kills the whole group, which includes any etcd server.
    os.environ["PYTEST_DEBUG_TEMPROOT"] = directory
    try:
        verdicts.send(run_examples(mutant, runs))
    except Exception:
        verdicts.send(Verdict("BROKEN", traceback.format_exc()))


def run_in_child(mutant: Mutant, runs: list[str], timeout_s: float) -> Verdict:
    reader, writer = PROCESSES.Pipe(duplex=False)
    with tempfile.TemporaryDirectory(
        ignore_cleanup_errors=True, dir="/dev/shm" if Path("/dev/shm").is_dir() else None
    ) as directory:
        process = PROCESSES.Process(target=run_child, args=(mutant, runs, directory, writer))
        process.start()
        writer.close()
        try:
            return reader.recv() if reader.poll(timeout_s) else Verdict("BROKEN", f"Timeout after {timeout_s:g} s.")
        except EOFError:
            return Verdict("BROKEN", "The process exited without a result.")
        finally:
            process.kill()  # It may not have its own group yet.
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.join()


def check_mutant(options: argparse.Namespace, mutant: Mutant) -> str:
    runs = [f"{store} {area}" for store, areas in EXAMPLES.items() for area in areas]
    runs.sort(key=lambda run: run != mutant.run)
    began_s = time.monotonic()
    status, reason = run_in_child(mutant, runs[:1] if options.no_fallback else runs, options.timeout)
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
    for library in LIBRARIES:
        import_module(library)
    with ThreadPoolExecutor(options.jobs) as pool:
        counts = Counter(pool.map(partial(check_mutant, options), mutants))
    print(
        f"The specification caught {counts['caught']} of {len(mutants)} mutants "
        f"({counts['MISSED']} missed, {counts['BROKEN']} broken)."
    )
    return int(not mutants or counts["caught"] < len(mutants))


if __name__ == "__main__":
    sys.exit(main())
