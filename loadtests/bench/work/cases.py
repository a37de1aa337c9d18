"""The calls whose work is counted."""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import kvstore
from loadtests.bench.client import CALLS, FILL_BATCH, VALUE, Call, KvstoreCalls, require

CASES = CALLS | {
    "history": "put with history",
    "load": "one key of a load",
    "delete": "one key of a prefix delete",
    "idle": "one idle second",
}
POLICIES: dict[str, dict[str, Any]] = {
    "quota": {"keys_max": 1_000_000},
    "limit": {"value_bytes_max": 10_000},
    "writes-need": {"writes_need": "quorum"},
}
CASES |= {f"{case}-{name}": f"{CASES[case]} ({name})" for name in POLICIES for case in ("put", "txn", "load")}
KEYS = 512
"""The calls choose among this many keys. Half of them were written recently, and so have a prepared ballot."""
WARM_UP_CALLS = 64
"""A node begins to journal small commits only after this many."""
KEPT_VERSIONS = 10
IDLE_S = 20
SETTLE_S = 0.15
"""Background work, such as the cleanup of transactions, has ended this long after the last response."""
POLICY_TRANSITION_S = 61
"""For a minute after a policy has changed, puts with a request id run as transactions."""


class Workload(NamedTuple):
    call: Call
    rounds: int
    """The number of calls that each caller makes."""
    units_per_call: int = 1

    async def run(self, callers: int) -> None:
        async def repeat(caller: int) -> None:
            for _ in range(self.rounds):
                await self.call(caller)

        await asyncio.gather(*map(repeat, range(callers)))


def scattered_keys(prefix: str, numbers: range) -> list[str]:
    return [f"{prefix}{number * 2_654_435_761 % 2**32:010}" for number in numbers]


async def _fill(client: kvstore.AsyncClient, keys: list[str]) -> None:
    for first in range(0, len(keys), FILL_BATCH):
        await KvstoreCalls(client, keys).fill(keys[first : first + FILL_BATCH])


async def prepare(client: kvstore.AsyncClient, case: str, callers: int, calls: int) -> Workload:
    """Store what a case needs, and open the connections. A bulk case handles a batch of keys for every two `calls`."""
    if case == "idle":
        return Workload(lambda _: asyncio.sleep(1), IDLE_S)
    case, _, policy = case.partition("-")
    for prefix in ("data/", "bulk/") if policy else ():
        await client.set_policy(prefix, **POLICIES[policy])
    if policy:
        await asyncio.sleep(POLICY_TRANSITION_S)
    if case == "history":
        await client.set_policy("data/", keep_versions=KEPT_VERSIONS)
    keys = scattered_keys("data/", range(KEYS))
    await _fill(client, keys)
    await asyncio.gather(*(client.put(key, VALUE) for key in keys[::2]))
    if case in ("load", "delete"):
        batches = max(1, calls // 2 // callers)
        keys_of = partial(_keys_of_caller, batches * FILL_BATCH)
        call = await _deletion(client, callers, keys_of) if case == "delete" else lambda n: _fill(client, keys_of(n))
        return Workload(call, 1, batches * FILL_BATCH)
    call = getattr(KvstoreCalls(client, keys), "put" if case == "history" else case)
    await Workload(call, -(-WARM_UP_CALLS // callers)).run(callers)
    return Workload(call, max(1, calls // callers))


def _keys_of_caller(count: int, caller: int) -> list[str]:
    return scattered_keys(f"bulk/{caller}/", range(count))


async def _deletion(client: kvstore.AsyncClient, callers: int, keys_of: Callable[[int], list[str]]) -> Call:
    count = len(keys_of(0))

    async def delete(caller: int) -> None:
        require(await client.delete_prefix(f"bulk/{caller}/") == count, "a prefix delete missed keys")

    for caller in range(callers):
        await _fill(client, keys_of(caller))
    return delete
