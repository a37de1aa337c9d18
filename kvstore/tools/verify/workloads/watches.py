"""The watch workload: each worker watches the keys that the workers write, and must receive their final states.

Each worker has two watches. One uses the client library, which fails over between nodes and must deliver the final
state of each key. The library would hide events that arrive out of order, so the second watch reads a node's raw event
stream. Each raw connection is recorded as a separate watcher.
"""

import asyncio
import time
from collections.abc import Coroutine, Iterable
from contextlib import suppress
from functools import partial
from typing import Any

import aiohttp
import orjson

from kvstore.api.parsers.server_sent_events import EventParser
from kvstore.api.paths import EVENT_STREAM, WATCH
from kvstore.backends.cluster.nodes import Nodes
from kvstore.backends.cluster.stream_opener import SILENCE_S
from kvstore.errors import ConditionFailed, KvstoreError
from kvstore.tools.verify.history import OperationKind
from kvstore.tools.verify.workloads.keys import RegisterWorkload, read_fields
from kvstore.tools.verify.workloads.worker import WorkloadClient, as_failure
from kvstore.values import Compare, Put, Value

TRANSACTION_SHARE = 0.3
"""The fraction of the watch workload's writes that are made in a transaction."""
REJECTED_SHARE = 0.5
"""The fraction of transactions that have a false condition. Their writes must not produce a watch event."""
DELIVERY_TIMEOUT_S = 30.0
"""How long a watch may take to deliver the final states after the writes have stopped."""
RETRY_S = 0.2
"""The pause before reconnecting a watch, or before checking again whether a watch has caught up."""


class WatchWorkload(RegisterWorkload):
    """A test workload that writes keys while watching them.

    It moves on to new keys often, because delivery of the final value can be checked only once per key.
    """

    name = "watch"
    weights = {OperationKind.PUT: 0.4, OperationKind.CAS: 0.2, OperationKind.DELETE: 0.2, OperationKind.WEAK_PUT: 0.2}  # noqa: RUF012
    calls_per_key = 10
    share = 0.5
    group_size = 3

    def background_tasks(self, worker: WorkloadClient) -> Iterable[Coroutine[Any, Any, None]]:
        """Yield a watch through the client library and, for kvstore nodes, a watch on the raw event stream."""
        prefix = self._prefix + self.name
        yield _watch_with_client(worker, prefix)
        if self._members.nodes is not None:
            yield _watch_raw_stream(worker, self._members.nodes, prefix)

    async def step(self, worker: WorkloadClient) -> None:
        """Run one write, either directly or in a transaction."""
        if worker.rng.random() < TRANSACTION_SHARE:
            key = self._next_key(worker)
            value = worker.new_value()
            await worker.call(OperationKind.PUT, key, partial(_transact, worker, key, value), value=value)
        else:
            await super().step(worker)

    async def finish(self, worker: WorkloadClient) -> bool:
        """Check that the watch has caught up, by reading each key and recording the read in the history.

        Each read is repeated until the watch has delivered the same value, or until a timeout passes.
        """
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
            request = partial(read_when_delivered, key)
            if not (await worker.call(OperationKind.READ, key, request, read_fields, watcher=watcher)).is_ok:
                return False
        return True


async def _transact(worker: WorkloadClient, key: str, value: str) -> None:
    """Write a key in a transaction that also has a condition on another key.

    The condition may fail after the written key is already locked, and the watch must then deliver no event.
    """
    compare = [Compare(f"{key}/never", exists=worker.rng.random() < REJECTED_SHARE)]
    try:
        await worker.client.txn([Put(key, value)], compare)
    except ConditionFailed as refusal:
        raise as_failure(refusal) from refusal


async def _watch_with_client(worker: WorkloadClient, prefix: str) -> None:
    while True:
        with suppress(KvstoreError):
            async with worker.client.watch(prefix, values=True, initial=True) as events:
                watcher = worker.fork().process
                known = dict[str, str | None]()
                worker.memory["watch"] = (watcher, known)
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
        with suppress(KvstoreError, aiohttp.ClientError, OSError, ValueError, KeyError):  # A reset event has no "key".
            async with nodes.stream(endpoint, target, {"Accept": EVENT_STREAM}, SILENCE_S) as response:
                parser = EventParser()
                async for data in response.content.iter_any():
                    for event in (orjson.loads(fields[b"data"]) for fields in parser.feed(data) if b"data" in fields):
                        worker.record_event(watcher, event["key"], event.get("value"), event["version"])
        await asyncio.sleep(RETRY_S)
