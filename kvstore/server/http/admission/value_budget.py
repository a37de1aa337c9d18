"""Limits the memory that concurrent requests use for values on this node.

The size of a request says little about its cost. A delete makes each replica load the old value, and a transaction
holds several copies of each value. So a request first reserves memory for the values that it sends and for the stored
values of its keys. It waits in a queue until that much is free, and gets a 503 if the wait would use up most of its
timeout. A request holds at most one reservation, so requests cannot deadlock.

Requests for small values reserve nothing. If a stored value is not cached and may be large, a few requests at a time
may skip the lookup of its size and reserve the maximum value size instead.
"""

import asyncio
from collections.abc import Callable, Collection, Iterable, Sequence
from time import monotonic
from typing import Protocol, cast

from kvstore.api import limits
from kvstore.api.operations import returns_stored_value
from kvstore.api.rules.size_limits import bytes_sent, check_transaction
from kvstore.cluster.coordination.reading.sizes import SizeEntries
from kvstore.cluster.model.operations import OperationFailed, Operations
from kvstore.cluster.model.requests import ReadOk
from kvstore.cluster.runtime.byte_pool import BytePool, Reservation
from kvstore.cluster.transactions.outcomes import TxnIdempotencyKey
from kvstore.server.http.parsing.parameters import QueryParams
from kvstore.server.http.responses.problems import Problem, overloaded
from kvstore.server.member.cluster_operations import ClusterOperations
from kvstore.server.member.cluster_view import ClusterView
from kvstore.storage.record import is_intent

BUDGET_BYTES = 16 << 20
"""The bytes of values that all requests at one node may reserve together.

A node needs several times this much memory for the copies in messages, transactions and commits, and it also serves as
a replica for the requests at other nodes.
"""
ASSUMED_BYTES = 8 << 20
"""A separate memory budget for requests that do not know the size of a stored value, and so reserve the maximum size.
"""
SMALL_BYTES = 16 << 10
"""A request whose values total at most this size does not need to reserve memory. Only the number of such requests is
limited.
"""
UNVERIFIED_BYTES_MAX = 32 << 20
"""If a transaction's keys could hold more than this, their sizes are read from a majority of replicas.

This node's own replica may be behind, and a transaction that trusted it could load all the values at once.
"""
WAIT_SHARE = 0.7
"""The fraction of its timeout that a request may spend waiting to reserve memory for its values."""
LOOKUP_SHARE = 0.25
"""The share of its timeout that a request may spend looking up the sizes of stored values."""
SEND_CHECKS = 100
"""How many times to check whether a client has read a large response, before the memory reserved for that response is
released anyway.
"""
SEND_CHECK_S = 0.01
NO_WAIT_S = 0.01
"""If a request waits less than this to reserve memory for its values, the wait is not subtracted from its timeout."""

Sizes = dict[bytes, int]


class BudgetedRequest(Protocol):
    """The part of a RequestContext that is needed to reserve memory for the request's values."""

    params: QueryParams

    def hold_reservation(self, reservation: Reservation | None) -> None:
        """Keep a memory reservation until the request ends, and release the request's previous reservation."""


class ValueBudget:
    """Limits the memory that requests use for values on one node. A request keeps its reservation until it ends."""

    def __init__(
        self, cluster: ClusterOperations, view: ClusterView, value_bytes_max: int, wall_ms: Callable[[], int]
    ) -> None:
        self._view = view
        self._wall_ms = wall_ms
        self._cluster = cluster
        self._value_bytes_max = value_bytes_max
        self._pool = BytePool(BUDGET_BYTES)
        self._assumed = BytePool(ASSUMED_BYTES)

    def try_reserve(self, context: BudgetedRequest, key: bytes, sent: int = 0) -> bool:
        """Reserve memory for a request on one key if that needs no wait. Return whether the request may start."""
        if (stored := self._cluster.sizes.size_bound(key)) is None:
            return self._try_reserve_bytes(context, sent, unknown_keys=1)
        return stored + sent <= SMALL_BYTES or self._try_reserve_bytes(context, stored + sent, unknown_keys=0)

    def _try_reserve_bytes(self, context: BudgetedRequest, size: int, unknown_keys: int) -> bool:
        if not unknown_keys:
            reservation = self._pool.try_reserve(size)
        elif size <= SMALL_BYTES and (unknown_keys == 1 or unknown_keys * self._value_bytes_max <= ASSUMED_BYTES):
            reservation = self._assumed.try_reserve(unknown_keys * self._value_bytes_max)
        else:
            return False
        if reservation is not None:
            context.hold_reservation(reservation)
        return reservation is not None

    async def reserve_key(self, context: BudgetedRequest, key: bytes, sent: int = 0) -> float:
        """Reserve memory for a request on one key. Return the seconds left of the request's timeout. Raises Problem."""
        if self.try_reserve(context, key, sent):
            return context.params.timeout_s
        began_s = monotonic()
        return await self.reserve(context, sent + (await self._sizes(context, (key,)))[key], began_s)

    async def reserve_batch(self, context: BudgetedRequest, keys: Sequence[bytes], sent: int) -> tuple[Sizes, float]:
        """Reserve memory for a batch. Return the stored size of each key, and the seconds left of the timeout."""
        began_s = monotonic()
        sizes = await self._sizes(
            context, keys, quorum=self._value_bytes_max > limits.VALUE_BYTES_MAX and len(keys) > 1
        )
        return sizes, await self.reserve(context, sent + sum(map(sizes.__getitem__, keys)), began_s)

    async def reserve_transaction(
        self, context: BudgetedRequest, edits: Operations, once: TxnIdempotencyKey | None
    ) -> tuple[OperationFailed | None, Sizes, float]:
        """Reserve memory for a transaction.

        Return the operation that exceeds a size limit, if any, the stored size of each key if the sizes had to be
        looked up, and the seconds left of the request's timeout.
        """
        began_s = monotonic()
        sent = bytes_sent(edit for _, edit in edits)
        if once is not None and any(returns_stored_value(edit) for _, edit in edits):
            # A retry loads the values that were recorded with the first response, even if the keys are gone by now.
            record = once.record_key(min(key for key, _ in edits), self._view.topology.partitions)
            sent += (await self._sizes(context, (record,)))[record]
        if len(edits) == 1:
            return None, {}, await self.reserve_key(context, edits[0][0], sent)
        known = self._cached_sizes([key for key, _ in edits])
        read_max = check_transaction(edits, lambda _: self._value_bytes_max)
        may_exceed = len(known) * self._value_bytes_max > UNVERIFIED_BYTES_MAX or isinstance(read_max, OperationFailed)
        unknown = list(known.values()).count(None)
        known_bytes = sent + sum(filter(None, known.values()))
        if unknown and not may_exceed and self._try_reserve_bytes(context, known_bytes, unknown):
            return None, {}, context.params.timeout_s
        sizes = await self._sizes(context, known, quorum=may_exceed) if unknown or may_exceed else cast(Sizes, known)
        read = 0 if read_max == 0 else check_transaction(edits, sizes.__getitem__)
        if isinstance(read, OperationFailed):
            sizes = await self._live_sizes(context, known, began_s)
            read = check_transaction(edits, sizes.__getitem__)
        if isinstance(read, OperationFailed):
            return read, sizes, _left_s(context, began_s)
        return None, sizes, await self.reserve(context, sent + max(read, sum(sizes.values())), began_s)

    async def reserve(self, context: BudgetedRequest, size: int, began_s: float | None = None) -> float:
        """Reserve `size` bytes of memory for a request, waiting if necessary.

        Raises a 503 error if that takes too long.

        Return the seconds left of the request's timeout, counted from `began_s` or else from now.
        """
        context.hold_reservation(None)
        began_s = monotonic() if began_s is None else began_s
        if size > SMALL_BYTES and not self._try_reserve_bytes(context, size, unknown_keys=0):
            try:
                async with asyncio.timeout(began_s + WAIT_SHARE * context.params.timeout_s - monotonic()):
                    context.hold_reservation(await self._pool.reserve(size))
            except TimeoutError:
                raise _busy() from None
        return _left_s(context, began_s)

    async def _sizes(self, context: BudgetedRequest, keys: Iterable[bytes], *, quorum: bool = False) -> Sizes:
        """Return the size of each key's stored value.

        With `quorum`, ask a majority of replicas instead of the cache.
        """
        keys = list(keys)
        sizes = dict.fromkeys(keys) if quorum else self._cached_sizes(keys)
        if context.params.max_staleness_s is not None:  # A read from this node's memory must not wait for a peer.
            sizes |= {key: size for key in keys if (size := self._cluster.bounded_read_size(key)) is not None}
        unknown = [key for key, size in sizes.items() if size is None]
        if unknown:
            found = await self._look_up(context, unknown, quorum=quorum)
            sizes |= {key: found[key].size if key in found else 0 for key in unknown}
        return cast(Sizes, sizes)

    def _cached_sizes(self, keys: Sequence[bytes]) -> dict[bytes, int | None]:
        return dict(zip(keys, self._cluster.sizes.cached_sizes(keys), strict=True))

    async def _live_sizes(self, context: BudgetedRequest, keys: Collection[bytes], began_s: float) -> Sizes:
        """Return the sizes of the keys' values as read from a majority of replicas, counting an expired value as 0.

        Unlike cached sizes, these sizes are reliable enough to reject a request as too large.
        """
        sizes = dict.fromkeys(keys, 0)
        for key, entry in (await self._look_up(context, keys, quorum=True)).items():
            if not (is_intent(entry.record) or entry.record.is_expired(self._wall_ms())):
                sizes[key] = entry.size
            elif entry.size > SMALL_BYTES:
                # A strong read waits for another transaction's intent, and replaces an expired value by a tombstone.
                if monotonic() > began_s + WAIT_SHARE * context.params.timeout_s:
                    raise _busy()
                left_s = await self.reserve(context, entry.size, began_s)
                if not isinstance(found := await self._cluster.pipeline.node.read(key, left_s), ReadOk):
                    raise _busy()
                sizes[key] = 0 if found.record is None else len(found.record.value or b"")
        return sizes

    async def _look_up(self, context: BudgetedRequest, keys: Collection[bytes], *, quorum: bool) -> SizeEntries:
        return await self._cluster.sizes.look_up(keys, LOOKUP_SHARE * context.params.timeout_s, quorum=quorum)


def release_when_sent(
    reservation: Reservation, transport: asyncio.WriteTransport, checks_left: int = SEND_CHECKS
) -> None:
    """Release the memory reserved for a large response once the client has read it, or after one second.

    Otherwise the node would produce large responses faster than clients read them, and would have to disconnect
    clients.
    """

    def check() -> None:
        if checks_left and not transport.is_closing() and transport.get_write_buffer_size():
            release_when_sent(reservation, transport, checks_left - 1)
        else:
            reservation.release()

    asyncio.get_running_loop().call_later(SEND_CHECK_S, check)


def _left_s(context: BudgetedRequest, began_s: float) -> float:
    timeout_s = context.params.timeout_s
    waited_s = monotonic() - began_s
    return timeout_s if waited_s < NO_WAIT_S else max(timeout_s - waited_s, (1 - WAIT_SHARE) * timeout_s)


def _busy() -> Problem:
    return overloaded(
        "Overloaded: this node is busy with requests for large values. Nothing was done. Try again later."
    )
