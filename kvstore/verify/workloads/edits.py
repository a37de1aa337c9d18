"""Changes that the nodes work out, and that must not be done twice.

incr      counters with a limit; each increment is told a sum of its own
repeat    one request under one idempotency key, to several nodes at once and again later
"""

from __future__ import annotations

import asyncio
from dataclasses import replace
from functools import partial
from typing import Any

from kvstore.client.over_http.connections import NodeAnswer
from kvstore.client.over_http.nodes import Request
from kvstore.errors import OutcomeUnknown
from kvstore.paths import APPEND, GETSET, INCR, KEYS, TXN
from kvstore.verify.history import Kind
from kvstore.verify.workloads.keys import count
from kvstore.verify.workloads.worker import Rotating, Told, Worker, posting

LOOKS = 0.1
BY_MAX = 5
SUM_MAX = 450
"""Reached shortly before the next counter's turn."""
AGAIN = 0.5
"""The share of steps that repeat an earlier request."""
REMEMBERED, REMEMBERED_S = 20, 300.0
"""A worker's last requests come again, for half of the time that nodes promise."""


class Increments(Rotating):
    """Without idempotency keys: each is one round."""

    name = "incr"

    async def step(self, worker: Worker) -> None:
        """Counts, or looks where the counter stands."""
        key, by = self.next_key(), worker.dice.randint(1, BY_MAX)
        if worker.dice.random() < LOOKS:
            await self.look(worker, key)
            return
        request = partial(worker.ask, posting(INCR + key, by=by, max=SUM_MAX))
        await worker.call(
            Kind.INCREMENT, key, request, lambda told: {"sum": told.json()["value"]}, value=by, max=SUM_MAX
        )

    async def look(self, worker: Worker, key: str) -> Told[Any]:
        """Where it stands."""
        return await count(worker, key)


class Repeats(Rotating):
    """Appends to a list, which is judged as a set; and other writes to a key beside it, judged by their answers."""

    name = "repeat"
    share = 0.2
    roams = True

    async def step(self, worker: Worker) -> None:
        """A new request, or one of before."""
        now_s, dice = asyncio.get_running_loop().time(), worker.dice
        before = worker.memory.get("sent", [])[-REMEMBERED:]
        sent = worker.memory["sent"] = [one for one in before if now_s - one[0] < REMEMBERED_S]
        if sent and dice.random() < AGAIN:
            _, key, request = dice.choice(sent)
            await _try(worker, key, replace(request, only=dice.choice(self._nodes.endpoints)))
            return
        key, name = self.next_key(), worker.new_value()
        post, other = partial(posting, once=f"{key}/{name}"), f"{key}/other"
        both = [{"op": "append", "key": key, "value": f"{name} "}, {"op": "incr", "key": other}]
        adding = [post(APPEND + key, f"{name} "), post(TXN, {"operations": both})]
        others = [post(INCR + other, max=1), post(GETSET + other, "1"), replace(post(KEYS + other, "0"), method="PUT")]
        request = dice.choice([*adding, *others])
        sent.append((now_s, key, request))
        if request in adding:
            await worker.call(Kind.ADD, key, partial(self._add, worker, key, request), value=name)
        else:
            await self._at_once(worker, key, request)

    async def look(self, worker: Worker, key: str) -> Told[Any]:
        """Reads the list."""
        request = partial(worker.client.get, key, consistency="strong")
        return await worker.call(
            Kind.READ_ALL, key, request, lambda found: {"value": [] if found is None else found.text.split()}
        )

    async def _add(self, worker: Worker, key: str, request: Request) -> None:
        if not await self._at_once(worker, key, request):
            raise OutcomeUnknown("No try was acknowledged, and a later one may be.")

    async def _at_once(self, worker: Worker, key: str, request: Request) -> bool:
        """Two tries, which may meet at one node; whether any was acknowledged."""
        endpoints = worker.dice.sample([*self._nodes.endpoints] * 2, 2)
        tries = (_try(worker.twin(), key, replace(request, only=endpoint)) for endpoint in endpoints)
        return any(told.is_ok for told in await asyncio.gather(*tries))


async def _try(worker: Worker, key: str, request: Request) -> Told[NodeAnswer]:
    name = request.headers["Idempotency-Key"]
    return await worker.call(Kind.REPEAT, key, partial(worker.ask, request), _answer, value=name, asked=request.only)


def _answer(answer: NodeAnswer) -> dict[str, Any]:
    """Without the numbers of replicas, which may change."""
    return {"value": {name: told for name, told in dict(answer.json()).items() if name not in ("acks", "replicas")}}
