"""A wrapper that records the calls from the HTTP server to the cluster, and can delay or replace their outcomes."""

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from inspect import iscoroutinefunction
from types import SimpleNamespace
from typing import Any

from msgspec.structs import replace

from kvstore.cluster.model.requests import ReadRequest
from kvstore.cluster.runtime.tasks import await_callback, call_safely
from tests.support.write_requests import WriteOutcomes, WriteRequest, requests_of, writes_of

OnOutcome = Callable[[Any], None]


def inject_faults(operations: Any) -> FaultInjector:
    """Put an injector in front of ClusterOperations, and between the pipeline and what runs its reads and writes."""
    node, executor = operations.pipeline.node, operations.pipeline.executor
    own = {"begin_read": node.router.begin_read, "replicate": node.router.replicate, "transact": executor.transact}
    coordinator = node.coordinator
    own |= {
        "write": lambda request: coordinator.write(writes_of(request)),
        "begin_write": lambda request, on_outcome: coordinator.begin_write(writes_of(request), on_outcome),
        "begin_writes": lambda requests, _, on_outcomes: coordinator.begin_writes(writes_of(*requests), on_outcomes),
    }
    node.router = injector = FaultInjector(_FirstOf(SimpleNamespace(**own), operations))
    through_injector = SimpleNamespace(
        write=lambda write: injector.write(*requests_of(write)),
        begin_write=lambda write, on_outcome: injector.begin_write(*requests_of(write), on_outcome),
        begin_writes=lambda writes, on_outcomes: injector.begin_writes(
            requests_of(writes), writes.timeout_s, on_outcomes
        ),
    )
    node.coordinator = executor.coordinator = _FirstOf(through_injector, coordinator)
    executor.transact = lambda request, author: injector.transact(request, author)  # noqa: PLW0108 - a test may patch it
    return injector


class _FirstOf:
    def __init__(self, *objects: Any) -> None:
        self._objects = objects

    def __getattr__(self, name: str) -> Any:
        return getattr(next((each for each in self._objects if hasattr(each, name)), None), name)


class FaultInjector:
    """Forwards everything to the real ClusterOperations or to another service, unless a test injects a fault.

    Prefer a real fault where one is cheap, such as HttpNode.pause_commits or the node_without_quorum fixture.
    """

    def __init__(self, real: Any) -> None:
        self.real = real
        self.calls: list[tuple[Any, ...]] = []
        """The method name and the arguments of each call. Each write of a begin_writes call has its own entry."""
        self.next_outcome: Any = None
        """If set, the next call gets this outcome without reaching the real object. An exception is raised instead."""
        self.every_outcome: Any = None
        """Like next_outcome, but for all later calls."""
        self.held_outcomes: list[Callable[[], None]] = []
        self._is_holding = False
        self._called = asyncio.Event()

    @property
    def requests(self) -> list[Any]:
        """The first argument of each call. For ClusterOperations, this is the request."""
        return [call[1] for call in self.calls]

    async def wait_for_calls(self, count: int) -> None:
        """Wait until at least `count` calls have been recorded."""
        async with asyncio.timeout(10):
            while len(self.calls) < count:
                self._called.clear()
                await self._called.wait()

    def hold_outcomes(self) -> None:
        """Keep reads and writes of keys in flight: run them, but hold back their outcomes until release_outcomes()."""
        self._is_holding = True

    def release_outcomes(self) -> None:
        """Deliver all held outcomes now, and stop holding."""
        self._is_holding = False
        while self.held_outcomes:
            call_safely(self.held_outcomes.pop(0))  # The cluster also logs the exceptions of callbacks.

    # -- the wrapped methods -------------------------------------------------------------------------------------

    def __getattr__(self, name: str) -> Any:
        attribute = getattr(self.real, name)
        return partial(self._call, name) if iscoroutinefunction(attribute) else attribute

    async def _call(self, name: str, *arguments: Any, **options: Any) -> Any:
        injected = self._record(name, *arguments, *options.values())
        if isinstance(injected, Exception):
            raise injected
        return await getattr(self.real, name)(*arguments, **options) if injected is None else injected

    def begin_read(self, request: ReadRequest, on_outcome: OnOutcome) -> None:
        self._begin("begin_read", request, on_outcome)

    def begin_write(self, request: WriteRequest, on_outcome: OnOutcome) -> None:
        self._begin("begin_write", request, on_outcome)

    async def write(self, request: WriteRequest) -> Any:
        injected = self._record("write", request)
        if isinstance(injected, Exception):
            raise injected
        outcome = await self.real.write(request) if injected is None else injected
        return await await_callback(lambda on_outcome: self._deliver(on_outcome, outcome))

    def _begin(self, name: str, request: ReadRequest | WriteRequest, on_outcome: OnOutcome) -> None:
        injected = self._record(name, request)
        if isinstance(injected, Exception):
            raise injected
        if injected is None:
            getattr(self.real, name)(request, partial(self._deliver, on_outcome))
        else:
            self._deliver(on_outcome, injected)

    def begin_writes(self, requests: Sequence[WriteRequest], timeout_s: float, on_outcomes: OnOutcome) -> None:
        forwarded = []

        def on_real_outcomes(outcomes: WriteOutcomes) -> None:
            self._deliver(on_outcomes, [(forwarded[position], outcome) for position, outcome in outcomes])

        for index, request in enumerate(requests):
            injected = self._record("begin_writes", replace(request, timeout_s=timeout_s))
            if injected is None:
                forwarded.append(index)
            else:
                self._deliver(on_outcomes, [(index, injected)])
        if forwarded:
            self.real.begin_writes([requests[index] for index in forwarded], timeout_s, on_real_outcomes)

    def _record(self, *call: Any) -> Any:
        """Record a call, and return the outcome to inject for it, or None."""
        self.calls.append(call)
        self._called.set()
        injected = self.every_outcome if self.next_outcome is None else self.next_outcome
        self.next_outcome = None
        return injected

    def _deliver(self, callback: OnOutcome, outcome: Any) -> None:
        if self._is_holding:
            self.held_outcomes.append(partial(callback, outcome))
        else:
            callback(outcome)
