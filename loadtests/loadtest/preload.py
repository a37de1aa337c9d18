"""Writes the keys that a load test reads, before the test starts."""

import asyncio
import random
from collections.abc import Iterable

from kvstore.client.methods.batches import KEYS_PER_BATCH
from kvstore.cluster.runtime.workers import in_batches
from kvstore.errors import KvstoreError
from kvstore.loadtest.own_keys import BULK_TIMEOUT_S, PROBE_TTL_S, Target
from kvstore.loadtest.workload import Workload
from kvstore.tools.progress import Progress

BYTES_PER_BATCH = 512 << 10
"""With base64 and JSON, the keys and values of a batch stay below 1 MiB, which is nginx's default limit for a body."""
PARALLEL_BATCHES = 4
"""This many keep a cluster busy, and bound the memory for any number of keys."""


async def check_workload(target: Target, workload: Workload) -> None:
    """Raise KvstoreError if the store refuses the workload's value size, R, W or bound on staleness."""
    key = f"{target.prefix}probe"
    level = workload.consistency
    async with target.client(BULK_TIMEOUT_S) as client:
        await client.put(key, bytes(workload.value_bytes), consistency=level, w=workload.w, ttl=PROBE_TTL_S)
        if workload.max_staleness_s is None:
            await client.get(key, consistency=level, r=workload.r)
        else:
            await client.get(key, max_staleness=workload.max_staleness_s)


async def load_keys(target: Target, keys: Iterable[str], value_bytes: int, progress: Progress) -> None:
    """Give each key a random value, and advance `progress` for it. Raises KvstoreError.

    After a failure or a cancellation, the batches in flight finish, so that none arrives after the keys were removed.
    """
    batches = in_batches(keys, lambda key: len(key.encode()) + value_bytes, BYTES_PER_BATCH, KEYS_PER_BATCH)
    errors: list[BaseException] = []

    async def write_batches() -> None:
        while not errors and (batch := next(batches, None)):
            try:
                if len(batch) == 1:  # A put needs no base64, so it fits wherever the workload's own writes do.
                    await client.put(batch[0], random.randbytes(value_bytes))
                else:
                    await client.put_many({key: random.randbytes(value_bytes) for key in batch})
            except KvstoreError as error:
                errors.append(error)
            else:
                progress.advance(len(batch))

    async with target.client(BULK_TIMEOUT_S) as client:
        writers = asyncio.gather(*(write_batches() for _ in range(PARALLEL_BATCHES)))
        try:
            await asyncio.shield(writers)
        except asyncio.CancelledError as cancellation:
            errors.insert(0, cancellation)
            await writers
    if errors:
        raise errors[0]
