"""Changes that the nodes work out, and that must not be done twice.

incr      counters with a limit; each increment is told a sum of its own
repeat    one request under one idempotency key, to several nodes at once and again later; some of the keys are
          request ids
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from kvstore.api.paths import LIVE
from kvstore.backends.cluster.nodes import Request
from kvstore.client.async_client import AsyncClient
from kvstore.errors import KvstoreError, OutcomeUnknown
from kvstore.tools.verify.history import Kind
from kvstore.tools.verify.workloads.keys import count, seen, version_of
from kvstore.tools.verify.workloads.worker import Rotating, Told, Worker
from kvstore.values import Append, Incr, Value, Written

LOOKS = 0.1
BY_MAX = 5
SUM_MAX = 450
"""Reached shortly before the next counter's turn."""
BURSTS = 0.1
BURST_CALLS = 4
"""The share of steps that make several increments at once, which the client sends in a shared request."""
WITH_ID = 0.5
WITH_ID_S = 10.0
"""The share of single-key requests whose key is a request id, and for how long those are repeated. A busy key keeps a
request in its log for twice as long."""
CLOCK_TIMEOUT_S = 0.5
AGAIN = 0.5
"""The share of steps that repeat an earlier request."""
REMEMBERED = 20
REMEMBERED_S = 300.0
"""A worker's last requests come again, for half of the time that nodes promise."""


class Increments(Rotating):
    """Increments of one round each, alone or in shared requests. The checker finds any that is applied twice."""

    name = "incr"

    async def step(self, worker: Worker) -> None:
        """Counts, or looks where the counter stands."""
        key = self.next_key()
        chance = worker.dice.random()
        if chance < LOOKS:
            await self.look(worker, key)
        elif chance < LOOKS + BURSTS:
            keys = [key, *(self.next_key() for _ in range(BURST_CALLS - 1))]
            await asyncio.gather(*(self._increment(worker.twin(), one) for one in keys))
        else:
            await self._increment(worker, key)

    async def _increment(self, worker: Worker, key: str) -> None:
        by = worker.dice.randint(1, BY_MAX)
        request = partial(worker.client.incr, key, by, max=SUM_MAX)
        await worker.call(Kind.INCREMENT, key, request, lambda total: {"sum": total}, value=by, max=SUM_MAX)

    async def look(self, worker: Worker, key: str) -> Told[Any]:
        """Where it stands."""
        return await count(worker, key)


@dataclass(frozen=True)
class _Request:
    key: str
    idempotency_key: str
    send: Callable[..., Awaitable[Any]]
    """Takes a client, and the idempotency key by name."""


class Repeats(Rotating):
    """Appends to a list, which is judged as a set; and other writes to a key beside it, judged by their answers."""

    name = "repeat"
    share = 0.2
    roams = True

    async def step(self, worker: Worker) -> None:
        """A new request, or one of before."""
        now_s = asyncio.get_running_loop().time()
        dice = worker.dice
        before = worker.memory.get("sent", [])[-REMEMBERED:]
        sent = worker.memory["sent"] = [one for one in before if now_s < one[0]]
        if sent and dice.random() < AGAIN:
            _, request = dice.choice(sent)
            await self._try(worker, request, dice.choice(list(self._members.clients)))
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
        send = dice.choice(adding + others)
        request_id = await self._new_request_id(worker) if send is not adding[1] and dice.random() < WITH_ID else None
        request = _Request(key, request_id or f"{key}/{name}", send)
        sent.append((now_s + (WITH_ID_S if request_id else REMEMBERED_S), request))
        if request.send in adding:
            await worker.call(Kind.ADD, key, partial(self._add, worker, request), value=name)
        else:
            await self._at_once(worker, request)

    async def look(self, worker: Worker, key: str) -> Told[Any]:
        """Reads the list."""
        request = partial(worker.client.get, key, consistency="strong")
        return await worker.call(
            Kind.READ_ALL, key, request, lambda found: {"value": [] if found is None else found.text.split()}
        )

    async def _new_request_id(self, worker: Worker) -> str | None:
        """Make a request id from a node's clock. Return None if the node does not respond or does not support ids."""
        if (nodes := self._members.nodes) is None:
            return None
        endpoint = worker.dice.choice(nodes.endpoints)
        try:
            await nodes.ask(Request("GET", LIVE, only=endpoint, is_timed=False), CLOCK_TIMEOUT_S)
        except KvstoreError:
            return None
        issued = nodes.ids.issue(endpoint)
        return None if issued is None else issued.key

    async def _add(self, worker: Worker, request: _Request) -> None:
        if not await self._at_once(worker, request):
            raise OutcomeUnknown("No try was acknowledged, and a later one may be.")

    async def _at_once(self, worker: Worker, request: _Request) -> bool:
        """Two tries, which may meet at one node; whether any was acknowledged."""
        members = worker.dice.sample([*self._members.clients] * 2, 2)
        tries = (self._try(worker.twin(), request, member) for member in members)
        return any(told.is_ok for told in await asyncio.gather(*tries))

    async def _try(self, worker: Worker, request: _Request, member: str) -> Told[Any]:
        name = request.idempotency_key
        send = partial(request.send, self._members.clients[member], idempotency_key=name)
        return await worker.call(
            Kind.REPEAT, request.key, send, lambda result: {"value": _answer(result)}, value=name, asked=member
        )


def _answer(result: object) -> object:
    """Without the numbers of replicas, which may change."""
    match result:
        case list():
            return [*map(_answer, result)]
        case Value():
            return seen(result)
        case Written():
            return version_of(result)
    return result
