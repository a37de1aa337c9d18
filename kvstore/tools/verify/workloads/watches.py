"""Watches: each client watches the keys that all write, and in the end it must know what they hold.

It watches twice. The client library goes from node to node, and owes the last states. But it would hide a step back,
so a node's stream is also read as it comes, each connection as a watcher of its own.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Coroutine, Iterable
from contextlib import suppress
from functools import partial
from typing import Any

import aiohttp
import orjson

from kvstore.api.paths import EVENT_STREAM, WATCH
from kvstore.backends.cluster.nodes import Nodes
from kvstore.backends.cluster.watch import SILENCE_S
from kvstore.errors import ConditionFailed, KvstoreError, NotApplied
from kvstore.tools.verify.history import Kind
from kvstore.tools.verify.workloads.keys import Registers, seen
from kvstore.tools.verify.workloads.worker import Worker
from kvstore.values import Compare, Put, Value

IN_TRANSACTION = 0.3
REFUSED = 0.5
"""Shares: of steps; of those."""
TOLD_WITHIN_S = 30.0
"""Once nobody writes any more."""
AGAIN_S = 0.2


class Watches(Registers):
    """Keys change often, for each has one last state only."""

    name = "watch"
    chances = {Kind.PUT: 0.4, Kind.CAS: 0.2, Kind.DELETE: 0.2, Kind.WEAK_PUT: 0.2}  # noqa: RUF012
    calls_each = 10
    share = 0.5
    team = 3

    def beside(self, worker: Worker) -> Iterable[Coroutine[Any, Any, None]]:
        """Its two watches; only nodes have a stream of their own."""
        prefix = self._prefix + self.name
        yield _watch(worker, prefix)
        if self._members.nodes is not None:
            yield _listen(worker, self._members.nodes, prefix)

    async def step(self, worker: Worker) -> None:
        """One write."""
        if worker.dice.random() < IN_TRANSACTION:
            key = self._next_key(worker)
            value = worker.new_value()
            await worker.call(Kind.PUT, key, partial(_transact, worker, key, value), value=value)
        else:
            await super().step(worker)

    async def finish(self, worker: Worker) -> bool:
        """Reads each key until the watch knows the same, a while at most."""
        end_s = time.monotonic() + TOLD_WITHIN_S
        while "watch" not in worker.memory:
            if time.monotonic() > end_s:
                return False
            await asyncio.sleep(AGAIN_S)
        watcher, known = worker.memory["watch"]

        async def last(key: str) -> Value | None:
            while True:
                found = await worker.client.get(key, consistency="strong")
                if seen(found)["value"] == known.get(key) or time.monotonic() > end_s:
                    return found
                await asyncio.sleep(AGAIN_S)

        for key in self._all_keys():
            if not (await worker.call(Kind.READ, key, partial(last, key), seen, watcher=watcher)).is_ok:
                return False
        return True


async def _transact(worker: Worker, key: str, value: str) -> None:
    """A put that another key may refuse, when its own is locked already."""
    compare = [Compare(f"{key}/never", exists=worker.dice.random() < REFUSED)]
    try:
        await worker.client.txn([Put(key, value)], compare)
    except ConditionFailed as refusal:  # no conflict, which would say something of this key
        raise NotApplied(refusal.detail, code=refusal.code, status=refusal.status, **refusal.fields) from refusal


async def _watch(worker: Worker, prefix: str) -> None:
    while True:
        with suppress(KvstoreError):
            async with worker.client.watch(prefix, values=True, initial=True) as events:
                watcher, known = worker.memory["watch"] = worker.twin().process, dict[str, str | None]()
                async for event in events:
                    known[event.key] = event.text
                    worker.witness(watcher, event.key, event.text, event.version)
        worker.memory.pop("watch", None)
        await asyncio.sleep(AGAIN_S)


async def _listen(worker: Worker, nodes: Nodes, prefix: str) -> None:
    target = f"{WATCH}?prefix={prefix}&values=true"
    while True:
        watcher = worker.twin().process
        endpoint = worker.dice.choice(worker.endpoints)
        with suppress(KvstoreError, aiohttp.ClientError, OSError, ValueError, KeyError):  # a reset has no key
            async with nodes.stream(endpoint, target, {"Accept": EVENT_STREAM}, SILENCE_S) as response:
                async for line in response.content:
                    if line.startswith(b"data:"):
                        event = orjson.loads(line.removeprefix(b"data:"))
                        worker.witness(watcher, event["key"], event.get("value"), event["version"])
        await asyncio.sleep(AGAIN_S)
