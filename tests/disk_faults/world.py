"""The surroundings of one case: virtual time, the disks and the log."""

import asyncio
import logging
import random
import secrets
import sys
import traceback
from collections.abc import Callable
from copy import deepcopy
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple

import structlog

from kvstore.storage.sqlite import schema
from tests.disk_faults import processes, shim
from tests.disk_faults.disk import DIRECTORY, Call, Disk, Image
from tests.disk_faults.model import Model
from tests.specification.stores.virtual import VirtualEnvironment

CHECKPOINT_PAGES = 24
"""With this limit for the write-ahead log, a few writes cause a checkpoint."""
BUGS = (NameError, AttributeError, TypeError, ImportError, AssertionError)
"""No disk fault explains these exceptions, even if the product catches and logs them."""


class Violation(Exception):
    """The product has broken a rule of the sweep."""


class Snapshot(NamedTuple):
    """The files of stopped nodes, from which cases start."""

    images: list[Image]
    model: Model
    versions: dict[str, list[bytes]]
    """The earlier contents of the first node's files."""
    elapsed_s: float


class _AbandonedEnvironment(VirtualEnvironment):
    def _close_loop(self) -> None:
        """Leave the tasks as they are, because those of killed nodes must never run again."""
        processes.never_freed.append(self.loop)


class World:
    is_verbose = False

    def __init__(self, snapshot: Snapshot) -> None:
        self.environment = _AbandonedEnvironment()
        self.environment.move_wall_clock(snapshot.elapsed_s)
        self.environment.numbers = iter(range(int(1000 * snapshot.elapsed_s), sys.maxsize))
        random.seed(snapshot.elapsed_s)
        secrets.token_bytes = random.randbytes
        self.start = snapshot
        self.model = deepcopy(snapshot.model)
        self.reports: list[str] = []
        """The warnings and errors that the store on the first disk has given to its operator or its client."""
        self.bugs: list[BaseException] = []
        root = self.environment.directory / "disks"
        self.disks = [Disk(root / str(number), image) for number, image in enumerate(snapshot.images)]
        shim.intercept(root, self._on_call)
        self._capture_log()

    def checkpoint_often(self) -> None:
        self.environment.replace(schema, "WAL_CHECKPOINT_PAGES", CHECKPOINT_PAGES)
        self.environment.replace(schema, "WAL_CHECK_INTERVAL_PAGES", 1)

    def snapshot(self) -> Snapshot:
        earlier, later = self.start.versions, self.disks[0].versions
        versions = {name: [*earlier.get(name, ()), *later[name]] for name in {*earlier, *later}}
        elapsed_s = self.start.elapsed_s + self.environment.loop.time() + 30
        return Snapshot([disk.image() for disk in self.disks], self.model, versions, elapsed_s)

    def trace(self, text: str, *, with_stack: bool = False) -> None:
        if self.is_verbose:
            if with_stack:
                frames = [each for each in traceback.extract_stack() if "tests" not in Path(each.filename).parts]
                text += " in " + " > ".join(f"{Path(each.filename).name}:{each.lineno}" for each in frames[-4:])
            process = processes.CURRENT.get()
            print(f"{self.environment.loop.time():7.3f} {process.name if process else '--'} {text}", flush=True)

    def report(self, text: str, error: object = None) -> None:
        process = processes.CURRENT.get()
        if text.strip() and (process is None or process.is_alive):
            self.trace(text := f"{text} {error!r}" if error else text)
            if isinstance(error, BUGS):
                self.bugs.append(error)
            if process is None or process.disk is self.disks[0]:
                self.reports.append(text)

    def _on_call(self, operation: str, path: str, descriptor: int, offset: int) -> bool:
        if (process := processes.CURRENT.get()) is not None and not process.is_alive:
            return False
        number, _, name = path.partition("/")
        return self.disks[int(number)].on_call(Call(operation, name or DIRECTORY), descriptor, offset)

    def _capture_log(self) -> None:
        def capture(logger: object, level: str, event: dict[str, Any]) -> None:
            error = event.pop("exc_info", None)
            self.report(" ".join(map(str, event.values())), sys.exception() if error is True else error)
            raise structlog.DropEvent

        structlog.configure([capture], structlog.make_filtering_bound_logger(logging.WARNING))
        sys.stderr = SimpleNamespace(write=self.report, flush=lambda: None)
        logging.basicConfig(force=True)
        self.environment.loop.set_exception_handler(
            lambda _, event: self.report(event["message"], event.get("exception"))
        )


async def until(condition: Callable[[], object], timeout_s: float) -> bool:
    """Wait in virtual time, and return False if the condition is still false after the timeout."""
    waited_s = 0.0
    while not condition() and waited_s < timeout_s:
        await asyncio.sleep(pause_s := 0.01 + waited_s / 5)
        waited_s += pause_s
    return bool(condition())
