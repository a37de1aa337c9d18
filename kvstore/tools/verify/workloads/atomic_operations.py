"""Test workloads for atomic operations, which the nodes must not apply twice.

- incr: Increments counters that have an upper limit. Each increment must return a different sum.
- repeat: Sends one request with one idempotency key to several nodes at once, and again later. Some of these keys are
  request ids, the idempotency keys that the client generates from a node's clock.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from kvstore.api.paths import LIVE
from kvstore.backends.cluster.nodes import Request
from kvstore.client.async_client import AsyncClient
from kvstore.errors import KvstoreError, OutcomeUnknown
from kvstore.tools.verify.history import OperationKind
from kvstore.tools.verify.workloads.keys import read_counter, read_elements, read_fields, write_fields
from kvstore.tools.verify.workloads.worker import Completion, RotatingKeyWorkload, WorkloadClient
from kvstore.values import Append, Incr, Value, Written

READ_SHARE = 0.1
"""The fraction of the increment workload's iterations that read the counter instead of incrementing it."""
BY_MAX = 5
"""The largest amount that one increment adds."""
SUM_MAX = 450
"""The upper limit of a counter. A counter reaches it shortly before the workload moves on to the next key."""
BURST_SHARE = 0.1
"""The fraction of workload iterations that send several increments at once.

The client combines those increments into one HTTP request.
"""
BURST_CALLS = 4
"""How many increments the workload sends at once when it tests the client's batching."""
REQUEST_ID_SHARE = 0.5
"""The fraction of single-key test requests whose idempotency key is a request id made from a node's clock.

The other requests use an arbitrary string, as an application would.
"""
REQUEST_ID_REPLAY_S = 10.0
"""For how long the workload may resend a request whose idempotency key is a client-generated request id.

Even for a frequently written key, the nodes remember such a request for twice as long.
"""
CLOCK_TIMEOUT_S = 0.5
"""The timeout for reading a node's clock, from which the workload generates an idempotency key."""
REPLAY_SHARE = 0.5
"""The fraction of workload iterations that resend an earlier request with the same idempotency key."""
REPLAYABLE_MAX = 20
"""How many recent requests a test client keeps, in order to resend them with the same idempotency key."""
REPLAY_S = 300.0
"""For how long the workload may resend a request with an application-chosen idempotency key.

The nodes remember such a request for twice as long.
"""


class IncrementWorkload(RotatingKeyWorkload):
    """Runs atomic increments, singly or in bursts. The counter checker detects an increment that is applied twice."""

    name = "incr"

    async def step(self, worker: WorkloadClient) -> None:
        """Read the current counter, increment it once, or send a burst of increments."""
        key = self.next_key()
        draw = worker.rng.random()
        if draw < READ_SHARE:
            await self.read_key(worker, key)
        elif draw < READ_SHARE + BURST_SHARE:
            keys = [key, *(self.next_key() for _ in range(BURST_CALLS - 1))]
            await asyncio.gather(*(self._increment(worker.fork(), burst_key) for burst_key in keys))
        else:
            await self._increment(worker, key)

    async def _increment(self, worker: WorkloadClient, key: str) -> None:
        by = worker.rng.randint(1, BY_MAX)
        request = partial(worker.client.incr, key, by, max=SUM_MAX)
        await worker.call(OperationKind.INCREMENT, key, request, lambda total: {"sum": total}, value=by, max=SUM_MAX)

    async def read_key(self, worker: WorkloadClient, key: str) -> Completion[Any]:
        return await read_counter(worker, key)


@dataclass(frozen=True)
class _ReplayableRequest:
    """A request that the workload can send repeatedly with the same idempotency key."""

    key: str
    idempotency_key: str
    send: Callable[..., Awaitable[Any]]
    """Sends the request. It takes a client and the keyword argument `idempotency_key`."""


class IdempotencyWorkload(RotatingKeyWorkload):
    """A test workload that sends each request several times with the same idempotency key.

    Some requests append a unique element to a list, so a request that is applied twice shows up as a duplicate. The
    other requests write a second key, and the test only checks that all attempts get the same response.
    """

    name = "repeat"
    share = 0.2
    picks_node = True

    async def step(self, worker: WorkloadClient) -> None:
        """Send a new request twice at the same time, or resend an earlier one, with an unchanged idempotency key."""
        now_s = asyncio.get_running_loop().time()
        rng = worker.rng
        before = worker.memory.get("sent", [])[-REPLAYABLE_MAX:]
        sent = worker.memory["sent"] = [entry for entry in before if now_s < entry[0]]
        if sent and rng.random() < REPLAY_SHARE:
            _, request = rng.choice(sent)
            await self._attempt(worker, request, rng.choice(list(self._members.clients)))
            return
        key = self.next_key()
        name = worker.new_value()
        other = f"{key}/other"
        adding: list[Callable[..., Awaitable[Any]]] = [
            partial(AsyncClient.append, key=key, value=f"{name} "),
            partial(AsyncClient.txn, operations=[Append(key, f"{name} "), Incr(other)]),
        ]
        others: list[Callable[..., Awaitable[Any]]] = [
            partial(AsyncClient.incr, key=other, max=1),
            partial(AsyncClient.getset, key=other, value="1"),
            partial(AsyncClient.put, key=other, value="0", consistency="strong"),
        ]
        send = rng.choice(adding + others)
        uses_request_id = send is not adding[1] and rng.random() < REQUEST_ID_SHARE
        request_id = await self._new_request_id(worker) if uses_request_id else None
        request = _ReplayableRequest(key, request_id or f"{key}/{name}", send)
        sent.append((now_s + (REQUEST_ID_REPLAY_S if request_id else REPLAY_S), request))
        if request.send in adding:
            await worker.call(OperationKind.ADD, key, partial(self._add, worker, request), value=name)
        else:
            await self._send_twice(worker, request)

    async def read_key(self, worker: WorkloadClient, key: str) -> Completion[Any]:
        return await read_elements(worker, key)

    async def _new_request_id(self, worker: WorkloadClient) -> str | None:
        """Generate a request id, which is an idempotency key that is based on a node's clock.

        Return None if the node does not respond or does not support request ids.
        """
        if (nodes := self._members.nodes) is None:
            return None
        endpoint = worker.rng.choice(nodes.endpoints)
        try:
            await nodes.send(Request("GET", LIVE, only=endpoint, is_timed=False), CLOCK_TIMEOUT_S)
        except KvstoreError:
            return None
        issued = nodes.ids.issue(endpoint)
        return None if issued is None else issued.key

    async def _add(self, worker: WorkloadClient, request: _ReplayableRequest) -> None:
        if not await self._send_twice(worker, request):
            raise OutcomeUnknown(
                "Outcome unknown: the write was sent twice and never acknowledged. It may still be applied."
            )

    async def _send_twice(self, worker: WorkloadClient, request: _ReplayableRequest) -> bool:
        """Send two concurrent attempts of a request, possibly to the same node. Return True if either succeeded."""
        members = worker.rng.sample([*self._members.clients] * 2, 2)
        attempts = (self._attempt(worker.fork(), request, member) for member in members)
        return any(completion.is_ok for completion in await asyncio.gather(*attempts))

    async def _attempt(self, worker: WorkloadClient, request: _ReplayableRequest, member: str) -> Completion[Any]:
        name = request.idempotency_key
        send = partial(request.send, self._members.clients[member], idempotency_key=name)
        return await worker.call(OperationKind.REPEAT, request.key, send, _response_fields, value=name, asked=member)


def _response_fields(result: object) -> dict[str, object]:
    return {"value": _comparable_result(result)}


def _comparable_result(result: object) -> object:
    """Convert a response to a form in which two attempts of the same request can be compared.

    Replica counts are omitted, because they may differ between attempts.
    """
    match result:
        case list():
            return [*map(_comparable_result, result)]
        case Value():
            return read_fields(result)
        case Written():
            return write_fields(result)
        case _:
            return result
