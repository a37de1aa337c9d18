"""Helpers that send requests to an in-process cluster, and that intercept the changes that a node submits."""

import asyncio
from collections.abc import Awaitable, Iterable

from kvstore.cluster.coordination.driver import OnOutcome, ProtocolContext
from kvstore.cluster.model.locks.state import LockState, encode, lock_key
from kvstore.cluster.model.requests import NodeOverloaded, WriteOk, WriteOutcome
from kvstore.cluster.protocol.messages.replication import Change, ChangeOutcome
from tests.support.in_process_cluster import MANY_KEYS, Cluster


def keys_with_same_replicas(cluster: Cluster, count: int, primary: int = 0) -> list[bytes]:
    """Return keys with the given primary and the same preference list, so that their writes can share a round."""
    node_ids = cluster.topology.replicas_of(cluster.key_with_primary(primary))
    return [key for key in MANY_KEYS if cluster.topology.replicas_of(key) == node_ids][:count]


async def put_all(
    cluster: Cluster, keys: Iterable[bytes], value: bytes, via: int = 0, **options: object
) -> list[WriteOutcome]:
    """Write the value to all keys in the same event loop iteration."""
    return await asyncio.gather(*(cluster.put(via, key, value, **options) for key in keys))  # type: ignore[arg-type]


def assert_written(outcomes: Iterable[WriteOutcome]) -> list[int]:
    """Check that all writes succeeded, and return their versions."""
    outcomes = list(outcomes)
    assert all(isinstance(outcome, WriteOk) for outcome in outcomes), outcomes
    return [outcome.version for outcome in outcomes if isinstance(outcome, WriteOk)]


async def timed[Result](awaitable: Awaitable[Result]) -> tuple[float, Result]:
    """Return the virtual time that the awaitable takes, and its result."""
    began_s = asyncio.get_running_loop().time()
    result = await awaitable
    return asyncio.get_running_loop().time() - began_s, result


async def store_granted_fences(cluster: Cluster, lock: str, highest: int) -> None:
    """Store a lock state which says that the lock has granted the fencing tokens 1 to `highest`."""
    state = LockState(highest, recent=tuple(range(1, highest + 1)))
    assert isinstance(await cluster.put(0, lock_key(lock), encode(state), needed=3), WriteOk)


def reject_as_overloaded(key: bytes, change: Change, needed: int, deadline_s: float, on_outcome: OnOutcome) -> None:
    """Reject a change as an overloaded primary would. Tests assign this function to `ProtocolContext.submit`."""
    on_outcome(NodeOverloaded(1.0))


class SubmitCounter:
    """Counts the changes that a node submits to primaries, or only the changes that equal `only`."""

    def __init__(self, context: ProtocolContext, only: Change | None = None) -> None:
        self.started = 0
        self.in_flight = 0
        self.max_in_flight = 0
        self._only = only
        self._submit = context.submit
        context.submit = self._count_and_submit

    def _count_and_submit(
        self, key: bytes, change: Change, needed: int, deadline_s: float, on_outcome: OnOutcome
    ) -> None:
        if self._only is not None and change != self._only:
            self._submit(key, change, needed, deadline_s, on_outcome)
            return
        self.started += 1
        self.in_flight += 1
        self.max_in_flight = max(self.max_in_flight, self.in_flight)

        def on_finished(outcome: ChangeOutcome) -> None:
            self.in_flight -= 1
            on_outcome(outcome)

        self._submit(key, change, needed, deadline_s, on_finished)
