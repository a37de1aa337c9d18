"""Reads and writes of keys by several clients.

register      strong ones alone; each key must look like one register
mixed         strong, weak and eventual ones; the strong ones stay linearizable around the others
convergence   weak and eventual ones through all nodes, on both sides of any cut; in the end, equal replicas
counter       clients count up by compare-and-set; no increment is lost, none is done twice
set           unique elements, a key each, added at every level; what was acknowledged is there in the end
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from functools import partial
from typing import Any

from kvstore.client.async_client import AsyncClient
from kvstore.errors import Exists, KvstoreError, VersionMismatch
from kvstore.tools.verify.history import Kind
from kvstore.tools.verify.workloads.worker import Looks, Members, Told, Worker, Workload
from kvstore.values import Consistency, Value, Written

WEAK_LEVELS: tuple[Consistency, ...] = ("weak", "eventual")
KEYS_AT_ONCE = 3
LOOKS_FIRST = 0.7
"""Who does not look before it compares and sets compares with something old, and mostly must not win."""
EQUAL_WITHIN_S = 60.0
"""Once the network is whole. Anti-entropy looks every few seconds; hints and read repair are quicker."""
LOOK_EVERY_S = 0.5


class Registers(Workload):
    """A few keys at a time, and others after a while: a search for an order grows with the calls on one key."""

    name = "register"
    chances: Mapping[Kind, float] = {Kind.READ: 0.4, Kind.CAS: 0.35, Kind.PUT: 0.2, Kind.DELETE: 0.05}
    """What a step does."""
    calls_each = 60
    """On a key."""
    _calls = 0

    async def step(self, worker: Worker) -> None:
        """One call."""
        key = self._next_key(worker)
        (kind,) = worker.dice.choices(list(self.chances), list(self.chances.values()))
        level: Consistency = worker.dice.choice(WEAK_LEVELS) if kind.startswith("weak-") else "strong"
        match kind.removeprefix("weak-"):
            case Kind.READ:
                await read(worker, key, level)
            case Kind.CAS:
                await compare_and_set(worker, key, worker.new_value())
            case Kind.PUT:
                await put(worker, key, worker.new_value(), level)
            case Kind.DELETE:
                await delete(worker, key, level)

    def final_looks(self, worker: Worker) -> Looks:
        """Reads every key once more."""
        return (read(worker, key) for key in self._all_keys())

    def _next_key(self, worker: Worker) -> str:
        self._calls += 1
        return self._key(self._calls - 1, worker.dice.randrange(KEYS_AT_ONCE))

    def _key(self, calls: int, place: int) -> str:
        """After so many calls."""
        return f"{self._prefix}{self.name}-{calls // (KEYS_AT_ONCE * self.calls_each)}-{place}"

    def _all_keys(self) -> list[str]:
        """Every one that may have been drawn so far."""
        generations = range(0, self._calls + 1, KEYS_AT_ONCE * self.calls_each)
        return [self._key(calls, place) for calls in generations for place in range(KEYS_AT_ONCE)]


class Mixed(Registers):
    """All levels on the same keys."""

    name = "mixed"
    chances = {  # noqa: RUF012 - never changed
        Kind.READ: 0.35, Kind.WEAK_READ: 0.1, Kind.CAS: 0.15, Kind.PUT: 0.15, Kind.WEAK_PUT: 0.25,
    }  # fmt: skip
    calls_each = 40


class Convergence(Registers):
    """Everybody writes without asking anybody."""

    name = "convergence"
    chances = {Kind.WEAK_PUT: 0.7, Kind.WEAK_DELETE: 0.1, Kind.WEAK_READ: 0.2}  # noqa: RUF012
    calls_each = 130
    _is_inspected = False

    def __init__(self, prefix: str, members: Members) -> None:
        super().__init__(prefix, members)
        assert members.nodes is not None, "only nodes show their replicas"
        self._nodes = members.nodes

    async def finish(self, worker: Worker) -> bool:
        """Waits until the replicas are equal, a while at most; then each node is asked what they hold."""
        if self._is_inspected:  # by another worker: once is enough
            return True
        self._is_inspected = True
        await self._wait_equal()
        for endpoint in self._nodes.endpoints:
            for key in self._all_keys():
                for name, version in (await self._held(key, endpoint)).items():
                    if version != "unreachable":
                        await worker.call(Kind.INSPECT, key, partial(_told, version), dict, node=name, asked=endpoint)
        return True

    async def _wait_equal(self) -> None:
        now_s = asyncio.get_running_loop().time
        end_s = now_s() + EQUAL_WITHIN_S
        waiting = self._all_keys()
        while waiting and now_s() < end_s:
            waiting = [key for key in waiting if not await self._are_equal(key)]
            if waiting:
                await asyncio.sleep(LOOK_EVERY_S)

    async def _are_equal(self, key: str) -> bool:
        versions = set((await self._held(key, self._nodes.endpoints[0])).values())
        return len(versions) == 1 and "unreachable" not in versions

    async def _held(self, key: str, endpoint: str) -> dict[str, Any]:
        """Replica -> the version that it holds; nothing when the node does not answer."""
        query = {"key": key, "versions": "true"}
        try:
            page = await self._nodes.look("/v1/cluster/partitions", query, only=endpoint)
        except KvstoreError:
            return {}
        return {replica["name"]: replica["version"] for replica in page["replicas"]}


async def _told(version: Any) -> dict[str, Any]:
    return {"version": version}


async def read(worker: Worker, key: str, level: Consistency = "strong") -> Told[Value | None]:
    """Of a strong read the worker remembers what it saw, for its next compare-and-set."""
    kind = Kind.READ if level == "strong" else Kind.WEAK_READ
    told = await worker.call(kind, key, lambda: worker.client.get(key, consistency=level), seen, level=level)
    if told.is_ok and level == "strong":
        worker.memory[key] = told.result
    return told


async def put(worker: Worker, key: str, value: str, level: Consistency = "strong") -> Told[Written]:
    """A blind write."""
    kind = Kind.PUT if level == "strong" else Kind.WEAK_PUT
    request = partial(worker.client.put, key, value, **worker.writing(level))
    return await worker.call(kind, key, request, version_of, value=value, level=level)


async def delete(worker: Worker, key: str, level: Consistency) -> Told[Written]:
    """The same, of nothing."""
    kind = Kind.DELETE if level == "strong" else Kind.WEAK_DELETE
    request = partial(worker.client.delete, key, **worker.writing(level))
    return await worker.call(kind, key, request, version_of, level=level)


async def compare_and_set(worker: Worker, key: str, value: str) -> Told[Written]:
    """Over what the worker saw last, mostly just now; where it saw nothing, the key must be absent.

    Values are unique, so "still this version" and "still this value" are the same.
    """
    if worker.dice.random() < LOOKS_FIRST:
        await read(worker, key)
    expected: Value | None = worker.memory.get(key)
    request = partial(worker.client.compare_and_set, key, expected, value)
    known = None if expected is None else expected.text
    return await worker.call(Kind.CAS, key, request, version_of, value=value, expected=known)


def version_of(written: Written) -> dict[str, str]:
    """A write's answer as histories have it."""
    return {"version": written.version}


def seen(value: Value | None) -> dict[str, str | None]:
    """A read's answer as histories have it."""
    return {"value": None, "version": None} if value is None else {"value": value.text, "version": value.version}


COUNTERS = 2
COUNTER_READS = 0.3
TRIES_MAX = 30
"""Against other clients; then the last conflict says that nothing was added."""


class Counters(Workload):
    """A few counters, each of which must be between what was acknowledged and what was tried."""

    name = "counter"

    async def step(self, worker: Worker) -> None:
        """Counts, or looks where a counter stands."""
        key = self._key(worker.dice.randrange(COUNTERS))
        if worker.dice.random() < COUNTER_READS:
            await count(worker, key)
        else:
            await worker.call(Kind.INCREMENT, key, lambda: increment(worker.client, key), value=1)

    def final_looks(self, worker: Worker) -> Looks:
        """Looks at each once more."""
        return (count(worker, self._key(number)) for number in range(COUNTERS))

    def _key(self, number: int) -> str:
        return f"{self._prefix}counter-{number}"


async def count(worker: Worker, key: str) -> Told[Value | None]:
    """Looks where a counter stands."""
    request = partial(worker.client.get, key, consistency="strong")
    return await worker.call(Kind.COUNT, key, request, lambda found: {"value": 0 if found is None else int(found.text)})


async def increment(client: AsyncClient, key: str) -> None:
    """Adds one. Raises what the client raises; a conflict at the last try, OutcomeUnknown at the first."""
    for tries_left in range(TRIES_MAX, 0, -1):
        found = await client.get(key, consistency="strong")
        number = 1 if found is None else int(found.text) + 1
        try:
            await client.compare_and_set(key, found, str(number))
            return
        except (VersionMismatch, Exists):
            if tries_left == 1:
                raise


LEVELS: tuple[Consistency, ...] = ("strong", "weak", "eventual")
SET_READS = 0.02
"""How often a strong set is read while it grows; the others promise nothing before the end."""


class Sets(Workload):
    """A set for each level."""

    name = "set"

    async def step(self, worker: Worker) -> None:
        """Adds an element to one of the sets."""
        if worker.dice.random() < SET_READS:
            await self._read(worker, "strong")
            return
        level = worker.dice.choice(LEVELS)
        element = worker.new_value()
        name = self._set(level)
        request = partial(worker.client.put, f"{name}/{element}", element, **worker.writing(level))
        await worker.call(Kind.ADD, name, request, version_of, value=element, level=level)

    def final_looks(self, worker: Worker) -> Looks:
        """Reads all sets, by strong listings: of what was written weakly they show what has arrived anywhere."""
        return (self._read(worker, level) for level in LEVELS)

    def _set(self, level: str) -> str:
        return f"{self._prefix}set/{level}"

    async def _read(self, worker: Worker, level: str) -> Told[list[str]]:
        name = self._set(level)

        async def elements() -> list[str]:
            listed = worker.client.list(f"{name}/", consistency="strong")
            return [entry.key.removeprefix(f"{name}/") async for entry in listed]

        return await worker.call(Kind.READ_ALL, name, elements, lambda found: {"value": found}, level=level)
