"""An environment in which all clocks are virtual, threads run inline, and connections are Unix sockets.

Nothing is ever in flight outside the event loop, so it can skip to its next timer whenever all tasks wait.
"""

import asyncio
import random
import time
from collections.abc import Callable, Iterator
from functools import cache, partial
from types import FunctionType
from typing import Any

import time_machine

from kvstore.cluster.runtime.clock import SystemClock
from kvstore.process import unpatched
from tests.specification.stores.environments import Environment, product_modules
from tests.specification.stores.network import VirtualNetworkLoop, socket_replacements
from tests.specification.stores.threads import thread_replacements
from tests.support.virtual_time import WALL_START_MS


@cache
def _references_to_monotonic() -> list[tuple[Any, str]]:
    """Find the module attributes and the default arguments that hold the real monotonic clock."""
    found = []
    for module in product_modules():
        found += [(module, attribute) for attribute, value in vars(module).items() if _is_monotonic(value)]
        for constructor in _constructors(module):
            found += [(constructor, "__defaults__")] * any(map(_is_monotonic, constructor.__defaults__ or ()))
            keywords = (constructor.__kwdefaults__ or {}).values()
            found += [(constructor, "__kwdefaults__")] * any(map(_is_monotonic, keywords))
    return found


def _constructors(module: Any) -> Iterator[FunctionType]:
    for value in vars(module).values():
        # isinstance() would load Django's lazy settings, which fails unless an earlier test has configured them.
        is_own_class = issubclass(type(value), type) and value.__module__ == module.__name__
        if is_own_class and isinstance(constructor := vars(value).get("__init__"), FunctionType):
            yield constructor


def _is_monotonic(value: object) -> bool:
    return value is unpatched.monotonic or value is unpatched.boot_time or value is time.monotonic


def _with_clock(value: Any, clock: Callable[[], float]) -> Any:
    if isinstance(value, tuple):
        return tuple(clock if _is_monotonic(item) else item for item in value)
    if isinstance(value, dict):
        return {name: clock if _is_monotonic(item) else item for name, item in value.items()}
    return clock


class VirtualEnvironment(Environment):
    is_virtual = True
    _wall_start_s = WALL_START_MS / 1000

    def move_wall_clock(self, seconds: float) -> None:
        """Set the date of all clients and nodes forward or back. Their monotonic clocks do not notice."""
        self._wall_start_s += seconds
        self._traveller.move_to(self._wall_start_s + self.loop.time())
        if not self.loop.is_running():
            self.sleep(0.001)

    def _create_loop(self) -> asyncio.AbstractEventLoop:
        loop = VirtualNetworkLoop(self.directory)
        replacements = [
            *(
                (owner, name, _with_clock(getattr(owner, name), loop.time))
                for owner, name in _references_to_monotonic()
            ),
            (time, "monotonic", loop.time),
            (SystemClock, "monotonic_s", staticmethod(loop.time)),
            (SystemClock, "boot_time_s", staticmethod(loop.time)),
            (random.Random, "seed", self._seeding(random.Random.seed)),
            *socket_replacements(loop),
            *thread_replacements(loop),
        ]
        self._follow_with_wall_clock(loop)
        for owner, name, value in replacements:
            self.replace(owner, name, value)
        return loop

    def _seeding(self, seed: Callable[..., None]) -> Callable[..., None]:
        """Give each random number generator without a seed the next number as its seed."""
        return lambda generator, a=None, version=2: seed(generator, next(self.numbers) if a is None else a, version)

    def _follow_with_wall_clock(self, loop: VirtualNetworkLoop) -> None:
        self._traveller = self.enter_context(time_machine.travel(WALL_START_MS / 1000, tick=False))
        selector = loop._skipping_selector
        self.poll = partial(super(type(selector), selector).select, 0)

        def select(timeout: float | None = None) -> list[Any]:
            if (events := self.poll()) or timeout == 0:
                return events
            if timeout is None:
                raise RuntimeError("Deadlock: all tasks are waiting and no timer is set.")
            selector.elapsed_s += timeout
            self._traveller.move_to(self._wall_start_s + selector.elapsed_s)
            return []

        selector.select = select
