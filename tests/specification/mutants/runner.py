"""Runs examples on a mutant in a child process, and classifies the result."""

import gc
import io
import logging
import multiprocessing
import os
import re
import signal
import sys
import tempfile
import traceback
from collections import Counter
from contextlib import suppress
from importlib import import_module
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Literal, NamedTuple

from tests.specification.mutants import Mutant, loaded_functions
from tests.specification.quick_runs import EXAMPLES, SEED

PROGRAMMING_ERROR = re.compile(r"\b(Name|UnboundLocal|Attribute|Type|Import|ModuleNotFound)Error\b.*")


class Verdict(NamedTuple):
    status: Literal["caught", "MISSED", "BROKEN"]
    reason: str


def capture_logs() -> io.StringIO:
    """Collect the logged errors. A node turns an exception into status 500, so only its log shows the cause."""
    import structlog  # noqa: PLC0415 - slow to import

    log = io.StringIO()
    logging.basicConfig(stream=log, level=logging.ERROR)
    structlog.configure(
        processors=[structlog.dev.ConsoleRenderer(colors=False, exception_formatter=structlog.dev.plain_traceback)],
        logger_factory=structlog.WriteLoggerFactory(log),
    )
    return log


def import_specification() -> None:
    gc.disable()  # Collections would slow down the imports.
    import_module("tests.specification.stores.environments").product_modules()
    main = import_module("tests.specification.__main__")
    loaded_functions()
    main.configure_process()
    gc.enable()
    with import_module("tests.specification.stores.virtual").VirtualEnvironment() as environment:
        import_module("tests.specification.stores.sizes").shrink(environment.replace, 2)  # Forks share its caches.


def run_examples(mutant: Mutant, runs: list[str]) -> Verdict:
    mutant.install()
    if "kvstore" in sys.modules:
        mutant.patch_function()
    else:
        import_specification()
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


def run_in_child(mutant: Mutant, runs: list[str], timeout_s: float, start_method: str) -> Verdict:
    context = multiprocessing.get_context(start_method)
    reader, writer = context.Pipe(duplex=False)
    with tempfile.TemporaryDirectory(
        ignore_cleanup_errors=True, dir="/dev/shm" if Path("/dev/shm").is_dir() else None
    ) as directory:
        process = context.Process(target=run_child, args=(mutant, runs, directory, writer))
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
