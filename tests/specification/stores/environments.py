"""Runs the client, the commands and the nodes on one event loop, in real or in virtual time."""

import asyncio
import io
import json
import os
import pkgutil
import sys
import tempfile
import time
from collections.abc import Callable, Coroutine
from contextlib import ExitStack, redirect_stderr, redirect_stdout
from functools import cache
from importlib import import_module
from itertools import count
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple
from unittest.mock import patch

from kvstore.cli import main as cli
from kvstore.cli.common import signals
from tests.support.cluster_harness import clean_environment

SHARED_MEMORY = Path("/dev/shm")
PACKAGES = ("backends", "client", "server", "cli", "tools")
UNUSED = ("__main__", ".verify", ".demo", ".top", ".otlp")


@cache
def product_modules() -> list[ModuleType]:
    """Import the product in advance. A module that an example imported could keep its clock or its page sizes."""
    for package in PACKAGES:
        for module in pkgutil.walk_packages(import_module(f"kvstore.{package}").__path__, f"kvstore.{package}."):
            if not any(part in module.name for part in UNUSED):
                import_module(module.name)
    return [module for name, module in sys.modules.items() if name.startswith("kvstore.")]


class CommandResult(NamedTuple):
    code: int
    output: bytes
    errors: str

    @property
    def json(self) -> Any:
        return json.loads(self.output) if self.output else None


class Environment(ExitStack):
    """An event loop in real time, and a temporary directory. Closing it stops the stores that were started in it."""

    is_virtual = False

    def __init__(self) -> None:
        super().__init__()
        root = os.environ.get("PYTEST_DEBUG_TEMPROOT") or (SHARED_MEMORY if SHARED_MEMORY.is_dir() else None)
        self.directory = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="spec", dir=root)))
        variables = clean_environment(XDG_STATE_HOME=str(self.directory), KVSTORE_DEBUG="1")
        self.enter_context(patch.dict(os.environ, variables, clear=True))
        self.numbers = count(1)
        self.first_ports = count(100, 100)
        self.loop = self._create_loop()
        self.callback(self._close_loop)

    def _create_loop(self) -> asyncio.AbstractEventLoop:
        return asyncio.new_event_loop()

    def _close_loop(self) -> None:
        while tasks := asyncio.all_tasks(self.loop):
            for task in tasks:
                task.cancel()
            self.run(asyncio.wait(tasks))
        self.run(self.loop.shutdown_asyncgens())
        self.loop.close()

    def replace(self, owner: Any, name: str, value: Any) -> None:
        """Set an attribute until the environment is closed."""
        if isinstance(owner, type) and name not in vars(owner):
            self.callback(delattr, owner, name)
        else:
            self.callback(setattr, owner, name, vars(owner)[name] if isinstance(owner, type) else getattr(owner, name))
        setattr(owner, name, value)

    def now(self) -> float:
        return time.time()

    def run(self, work: Coroutine[Any, Any, Any]) -> Any:
        return self.loop.run_until_complete(work)

    def sleep(self, seconds: float) -> None:
        self.run(asyncio.sleep(seconds))

    def new_path(self, suffix: str = "") -> Path:
        return self.directory / f"{next(self.numbers)}{suffix}"

    def command(
        self, *arguments: object, stdin: bytes = b"", meanwhile: Callable[[], None] | None = None, **variables: str
    ) -> CommandResult:
        """Run a `kvstore` command in this process, on the shared event loop.

        With `meanwhile`, the command runs in the background until that function returns, and then gets Ctrl-C.
        """
        output, errors = (io.TextIOWrapper(io.BytesIO(), write_through=True) for _ in range(2))
        failures: list[Exception] = []

        def run(work: Coroutine[Any, Any, Any]) -> Any:
            task = self.loop.create_task(work)
            if meanwhile is not None:
                try:
                    meanwhile()
                except Exception as error:  # The command would report it as its own.
                    failures.append(error)
                task.cancel()
            return self.loop.run_until_complete(task)

        with (
            patch.object(sys, "argv", ["kvstore", *map(str, arguments)]),
            patch.object(sys, "stdin", io.TextIOWrapper(io.BytesIO(stdin))),
            patch.object(asyncio, "run", run),
            patch.dict(vars(signals.state), vars(type(signals.state)())),  # Each command normally has its own process.
            patch.dict(os.environ, variables),
            redirect_stdout(output),
            redirect_stderr(errors),
        ):
            code = cli.run()
        if failures:
            raise failures[0]
        return CommandResult(int(code), output.buffer.getvalue(), errors.buffer.getvalue().decode())
