"""An environment in which all clocks are virtual, threads run inline, and connections are Unix sockets.

Nothing is ever in flight outside the event loop, so it can skip to its next timer whenever all tasks wait.
"""

from __future__ import annotations

import asyncio
import importlib
import os
import pkgutil
import random
import socket
import sys
import time
from collections.abc import Callable, Iterator
from functools import cache, partial
from pathlib import Path
from types import FunctionType, SimpleNamespace
from typing import Any

import time_machine

from kvstore.backends.file import transaction_runner
from kvstore.cluster.runtime import workers
from kvstore.cluster.runtime.clock import SystemClock
from kvstore.storage import unpatched
from tests.specification.stores.environments import Environment
from tests.support.virtual_time import WALL_START_MS, VirtualTimeLoop

HOST = "127.0.0.1"
PACKAGES = ("backends", "client", "server", "cli.common", "tools.backup", "tools.copy", "tools.transfer")
"""The packages that read a clock. They are imported in advance, so that none keeps the virtual clock afterwards."""


class _Loop(VirtualTimeLoop):
    """Maps each TCP port to a Unix socket in a directory. Unlike TCP, such a socket delivers as soon as it sends."""

    def __init__(self, directory: Path) -> None:
        super().__init__()
        self._directory = directory

    def run_in_executor(self, executor: Any, func: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:
        future = self.create_future()
        try:
            future.set_result(func(*args))
        except Exception as error:
            future.set_exception(error)
        return future

    async def create_server(self, protocol_factory, host=None, port=None, *, sock=None, **_):
        if sock is None:
            (path := self._directory / f"port-{port}").unlink(missing_ok=True)
            sock = socket.socket(socket.AF_UNIX)
            sock.bind(str(path))
        return await super().create_server(protocol_factory, sock=sock)

    async def sock_connect(self, sock: socket.socket, address: Any) -> None:
        with socket.socket(socket.AF_UNIX) as connected:
            try:
                connected.connect(str(self._directory / f"port-{address[1]}"))
            except FileNotFoundError:
                raise ConnectionRefusedError from None
            connected.setblocking(False)
            os.dup2(connected.fileno(), sock.fileno(), inheritable=False)


def _tcp_address(method: Callable[[socket.socket], Any]) -> Callable[[socket.socket], Any]:
    def address(sock: socket.socket) -> Any:
        name = method(sock) if sock.family == socket.AF_UNIX else ""
        return HOST, int(name.rpartition("port-")[2] or 0)

    return address


def _set_option(sock: socket.socket, level: int, *option: Any) -> None:
    if level != socket.IPPROTO_TCP:
        socket.SocketType.setsockopt(sock, level, *option)


@cache
def _references_to_monotonic() -> list[tuple[Any, str]]:
    """Find the module attributes and the default arguments that hold the real monotonic clock."""
    for package in PACKAGES:
        path = importlib.import_module(f"kvstore.{package}").__path__
        for module in pkgutil.walk_packages(path, f"kvstore.{package}."):
            if not module.name.endswith("__main__"):
                importlib.import_module(module.name)
    found = []
    for name, module in list(sys.modules.items()):
        if name.startswith("kvstore."):
            found += [(module, attribute) for attribute, value in vars(module).items() if _is_monotonic(value)]
            for constructor in _constructors(module):
                found += [(constructor, "__defaults__")] * any(map(_is_monotonic, constructor.__defaults__ or ()))
                keywords = (constructor.__kwdefaults__ or {}).values()
                found += [(constructor, "__kwdefaults__")] * any(map(_is_monotonic, keywords))
    return found


def _constructors(module: Any) -> Iterator[FunctionType]:
    for value in vars(module).values():
        is_own_class = isinstance(value, type) and value.__module__ == module.__name__
        if is_own_class and isinstance(constructor := vars(value).get("__init__"), FunctionType):
            yield constructor


def _is_monotonic(value: object) -> bool:
    return value is unpatched.monotonic or value is time.monotonic


def _with_clock(value: Any, clock: Callable[[], float]) -> Any:
    if isinstance(value, tuple):
        return tuple(clock if _is_monotonic(item) else item for item in value)
    if isinstance(value, dict):
        return {name: clock if _is_monotonic(item) else item for name, item in value.items()}
    return clock


class VirtualEnvironment(Environment):
    is_virtual = True

    def _create_loop(self) -> asyncio.AbstractEventLoop:
        loop = _Loop(self.directory)
        replacements = [
            *(
                (owner, name, _with_clock(getattr(owner, name), loop.time))
                for owner, name in _references_to_monotonic()
            ),
            (time, "monotonic", loop.time),
            (SystemClock, "monotonic_s", staticmethod(loop.time)),
            (transaction_runner, "WorkerThread", lambda _: SimpleNamespace(submit=partial(loop.run_in_executor, None))),
            (workers, "Thread", lambda target, name, daemon: SimpleNamespace(start=target)),
            (socket.socket, "setsockopt", _set_option),
            (socket.socket, "getsockname", _tcp_address(socket.SocketType.getsockname)),
            (socket.socket, "getpeername", _tcp_address(socket.SocketType.getpeername)),
            (random.Random, "seed", self._seeding(random.Random.seed)),
        ]
        self._follow_with_wall_clock(loop)
        for owner, name, value in replacements:
            self.callback(*((setattr, owner, name, _own(owner, name)) if _own(owner, name) else (delattr, owner, name)))
            setattr(owner, name, value)
        return loop

    def _seeding(self, seed: Callable[..., None]) -> Callable[..., None]:
        """Give each random number generator without a seed the next number as its seed."""
        return lambda generator, a=None, version=2: seed(generator, next(self.numbers) if a is None else a, version)

    def _follow_with_wall_clock(self, loop: _Loop) -> None:
        traveller = self.enter_context(time_machine.travel(WALL_START_MS / 1000, tick=False))
        selector = loop._skipping_selector
        poll = partial(super(type(selector), selector).select, 0)

        def select(timeout: float | None = None) -> list[Any]:
            if (events := poll()) or timeout == 0:
                return events
            if timeout is None:
                raise RuntimeError("Deadlock: all tasks are waiting and no timer is set.")
            selector.elapsed_s += timeout
            traveller.move_to(WALL_START_MS / 1000 + selector.elapsed_s)
            return []

        selector.select = select


def _own(owner: Any, name: str) -> Any:
    """Return an attribute as it is stored, or None if a class only inherits it."""
    return vars(owner).get(name) if isinstance(owner, type) else getattr(owner, name)
