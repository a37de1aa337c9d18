"""Runs the client, the commands and the nodes on one event loop, in real or in virtual time."""

from __future__ import annotations

import asyncio
import io
import json
import os
import sys
import tempfile
import time
from collections.abc import Coroutine
from contextlib import ExitStack, redirect_stderr, redirect_stdout
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

from kvstore.cli import main as cli
from tests.support.cluster_harness import clean_environment


class CommandResult(NamedTuple):
    code: int
    json: Any
    errors: str


class Environment(ExitStack):
    """An event loop in real time, and a temporary directory. Closing it stops the stores that were started in it."""

    is_virtual = False

    def __init__(self) -> None:
        super().__init__()
        root = os.environ.get("PYTEST_DEBUG_TEMPROOT")
        self.directory = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="spec", dir=root)))
        variables = clean_environment(XDG_STATE_HOME=str(self.directory), KVSTORE_DEBUG="1")
        self.enter_context(patch.dict(os.environ, variables, clear=True))
        self.numbers = count(1)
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

    def now(self) -> float:
        return time.time()

    def run(self, work: Coroutine[Any, Any, Any]) -> Any:
        return self.loop.run_until_complete(work)

    def sleep(self, seconds: float) -> None:
        self.run(asyncio.sleep(seconds))

    def new_path(self, suffix: str = "") -> Path:
        return self.directory / f"{next(self.numbers)}{suffix}"

    def command(self, *arguments: object, token: str | None = None) -> CommandResult:
        """Run a `kvstore` command in this process, on the shared event loop."""
        output, errors = (io.TextIOWrapper(io.BytesIO(), write_through=True) for _ in range(2))
        with (
            patch.object(sys, "argv", ["kvstore", *map(str, arguments), "-o", "json"]),
            patch.object(asyncio, "run", self.run),
            patch.dict(os.environ, KVSTORE_TOKEN=token or ""),
            redirect_stdout(output),
            redirect_stderr(errors),
        ):
            code = cli.run()
        printed = output.buffer.getvalue()
        return CommandResult(int(code), json.loads(printed) if printed else None, errors.buffer.getvalue().decode())
