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
from kvstore.tools.verify.history import OperationKind
from kvstore.tools.verify.workloads.keys import RegisterWorkload, read_fields
from kvstore.tools.verify.workloads.worker import WorkloadClient
from kvstore.values import Compare, Put, Value

TRANSACTION_SHARE = 0.3
REJECTED_SHARE = 0.5
"""Shares: of steps; of those."""
DELIVERY_TIMEOUT_S = 30.0
"""Once nobody writes any more."""
RETRY_S = 0.2


class WatchWorkload(RegisterWorkload):
    """Keys change often, for each has one last state only."""

    name = "watch"
    weights = {OperationKind.PUT: 0.4, OperationKind.CAS: 0.2, OperationKind.DELETE: 0.2, OperationKind.WEAK_PUT: 0.2}  # noqa: RUF012
    calls_per_key = 10
    share = 0.5
    group_size = 3

    def background_tasks(self, worker: WorkloadClient) -> Iterable[Coroutine[Any, Any, None]]:
        """Its two watches; only nodes have a stream of their own."""
        prefix = self._prefix + self.name
        yield _watch_with_client(worker, prefix)
        if self._members.nodes is not None:
            yield _watch_raw_stream(worker, self._members.nodes, prefix)

    async def step(self, worker: WorkloadClient) -> None:
        """One write."""
        if worker.rng.random() < TRANSACTION_SHARE:
            key = self._next_key(worker)
            value = worker.new_value()
            await worker.call(OperationKind.PUT, key, partial(_transact, worker, key, value), value=value)
        else:
            await super().step(worker)

    async def finish(self, worker: WorkloadClient) -> bool:
        """Reads each key until the watch knows the same, a while at most."""
        end_s = time.monotonic() + DELIVERY_TIMEOUT_S
        while "watch" not in worker.memory:
            if time.monotonic() > end_s:
                return False
            await asyncio.sleep(RETRY_S)
        watcher, known = worker.memory["watch"]

        async def read_when_delivered(key: str) -> Value | None:
            while True:
                found = await worker.client.get(key, consistency="strong")
                if read_fields(found)["value"] == known.get(key) or time.monotonic() > end_s:
                    return found
                await asyncio.sleep(RETRY_S)

        for key in self._all_keys():
            if not (
                await worker.call(
                    OperationKind.READ, key, partial(read_when_delivered, key), read_fields, watcher=watcher
                )
            ).is_ok:
                return False
        return True


async def _transact(worker: WorkloadClient, key: str, value: str) -> None:
    """A put that another key may refuse, when its own is locked already."""
    compare = [Compare(f"{key}/never", exists=worker.rng.random() < REJECTED_SHARE)]
    try:
        await worker.client.txn([Put(key, value)], compare)
    except ConditionFailed as refusal:  # no conflict, which would say something of this key
        raise NotApplied(refusal.detail, code=refusal.code, status=refusal.status, **refusal.fields) from refusal


async def _watch_with_client(worker: WorkloadClient, prefix: str) -> None:
    while True:
        with suppress(KvstoreError):
            async with worker.client.watch(prefix, values=True, initial=True) as events:
                watcher, known = worker.memory["watch"] = worker.fork().process, dict[str, str | None]()
                async for event in events:
                    known[event.key] = event.text
                    worker.record_event(watcher, event.key, event.text, event.version)
        worker.memory.pop("watch", None)
        await asyncio.sleep(RETRY_S)


async def _watch_raw_stream(worker: WorkloadClient, nodes: Nodes, prefix: str) -> None:
    target = f"{WATCH}?prefix={prefix}&values=true"
    while True:
        watcher = worker.fork().process
        endpoint = worker.rng.choice(worker.endpoints)
        with suppress(KvstoreError, aiohttp.ClientError, OSError, ValueError, KeyError):  # a reset has no key
            async with nodes.stream(endpoint, target, {"Accept": EVENT_STREAM}, SILENCE_S) as response:
                async for line in response.content:
                    if line.startswith(b"data:"):
                        event = orjson.loads(line.removeprefix(b"data:"))
                        worker.record_event(watcher, event["key"], event.get("value"), event["version"])
        await asyncio.sleep(RETRY_S)
