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
from kvstore.tools.verify.history import OperationKind
from kvstore.tools.verify.workloads.worker import Completion, FinalReads, MemberClients, Workload, WorkloadClient
from kvstore.values import Consistency, Value, Written

WEAK_LEVELS: tuple[Consistency, ...] = ("weak", "eventual")
KEYS_AT_ONCE = 3
READ_FIRST_SHARE = 0.7
"""Who does not look before it compares and sets compares with something old, and mostly must not win."""
CONVERGENCE_TIMEOUT_S = 60.0
"""Once the network is whole. Anti-entropy looks every few seconds; hints and read repair are quicker."""
POLL_EVERY_S = 0.5


class RegisterWorkload(Workload):
    """A few keys at a time, and others after a while: a search for an order grows with the calls on one key."""

    name = "register"
    weights: Mapping[OperationKind, float] = {
        OperationKind.READ: 0.4,
        OperationKind.CAS: 0.35,
        OperationKind.PUT: 0.2,
        OperationKind.DELETE: 0.05,
    }
    """What a step does."""
    calls_per_key = 60
    """On a key."""
    _calls = 0

    async def step(self, worker: WorkloadClient) -> None:
        """One call."""
        key = self._next_key(worker)
        (kind,) = worker.rng.choices(list(self.weights), list(self.weights.values()))
        level: Consistency = worker.rng.choice(WEAK_LEVELS) if kind.startswith("weak-") else "strong"
        match kind.removeprefix("weak-"):
            case OperationKind.READ:
                await read(worker, key, level)
            case OperationKind.CAS:
                await compare_and_set(worker, key, worker.new_value())
            case OperationKind.PUT:
                await put(worker, key, worker.new_value(), level)
            case OperationKind.DELETE:
                await delete(worker, key, level)

    def final_reads(self, worker: WorkloadClient) -> FinalReads:
        """Reads every key once more."""
        return (read(worker, key) for key in self._all_keys())

    def _next_key(self, worker: WorkloadClient) -> str:
        self._calls += 1
        return self._key(self._calls - 1, worker.rng.randrange(KEYS_AT_ONCE))

    def _key(self, calls: int, index: int) -> str:
        """After so many calls."""
        return f"{self._prefix}{self.name}-{calls // (KEYS_AT_ONCE * self.calls_per_key)}-{index}"

    def _all_keys(self) -> list[str]:
        """Every one that may have been drawn so far."""
        generations = range(0, self._calls + 1, KEYS_AT_ONCE * self.calls_per_key)
        return [self._key(calls, index) for calls in generations for index in range(KEYS_AT_ONCE)]


class MixedWorkload(RegisterWorkload):
    """All levels on the same keys."""

    name = "mixed"
    weights = {  # noqa: RUF012 - never changed
        OperationKind.READ: 0.35,
        OperationKind.WEAK_READ: 0.1,
        OperationKind.CAS: 0.15,
        OperationKind.PUT: 0.15,
        OperationKind.WEAK_PUT: 0.25,
    }
    calls_per_key = 40


class ConvergenceWorkload(RegisterWorkload):
    """Everybody writes without asking anybody."""

    name = "convergence"
    weights = {OperationKind.WEAK_PUT: 0.7, OperationKind.WEAK_DELETE: 0.1, OperationKind.WEAK_READ: 0.2}  # noqa: RUF012
    calls_per_key = 130
    _is_inspected = False

    def __init__(self, prefix: str, members: MemberClients) -> None:
        super().__init__(prefix, members)
        assert members.nodes is not None, "only nodes show their replicas"
        self._nodes = members.nodes

    async def finish(self, worker: WorkloadClient) -> bool:
        """Waits until the replicas are equal, a while at most; then each node is asked what they hold."""
        if self._is_inspected:  # by another worker: once is enough
            return True
        self._is_inspected = True
        await self._wait_equal()
        for endpoint in self._nodes.endpoints:
            for key in self._all_keys():
                for name, version in (await self._replica_versions(key, endpoint)).items():
                    if version != "unreachable":
                        await worker.call(
                            OperationKind.INSPECT,
                            key,
                            partial(_version_fields, version),
                            dict,
                            node=name,
                            asked=endpoint,
                        )
        return True

    async def _wait_equal(self) -> None:
        now_s = asyncio.get_running_loop().time
        end_s = now_s() + CONVERGENCE_TIMEOUT_S
        waiting = self._all_keys()
        while waiting and now_s() < end_s:
            waiting = [key for key in waiting if not await self._are_equal(key)]
            if waiting:
                await asyncio.sleep(POLL_EVERY_S)

    async def _are_equal(self, key: str) -> bool:
        versions = set((await self._replica_versions(key, self._nodes.endpoints[0])).values())
        return len(versions) == 1 and "unreachable" not in versions

    async def _replica_versions(self, key: str, endpoint: str) -> dict[str, Any]:
        """Replica -> the version that it holds; nothing when the node does not answer."""
        query = {"key": key, "versions": "true"}
        try:
            page = await self._nodes.get_json("/v1/cluster/partitions", query, only=endpoint)
        except KvstoreError:
            return {}
        return {replica["name"]: replica["version"] for replica in page["replicas"]}


async def _version_fields(version: Any) -> dict[str, Any]:
    return {"version": version}


async def read(worker: WorkloadClient, key: str, level: Consistency = "strong") -> Completion[Value | None]:
    """Of a strong read the worker remembers what it saw, for its next compare-and-set."""
    kind = OperationKind.READ if level == "strong" else OperationKind.WEAK_READ
    completion = await worker.call(
        kind, key, lambda: worker.client.get(key, consistency=level), read_fields, level=level
    )
    if completion.is_ok and level == "strong":
        worker.memory[key] = completion.result
    return completion


async def put(worker: WorkloadClient, key: str, value: str, level: Consistency = "strong") -> Completion[Written]:
    """A blind write."""
    kind = OperationKind.PUT if level == "strong" else OperationKind.WEAK_PUT
    request = partial(worker.client.put, key, value, **worker.write_options(level))
    return await worker.call(kind, key, request, write_fields, value=value, level=level)


async def delete(worker: WorkloadClient, key: str, level: Consistency) -> Completion[Written]:
    """The same, of nothing."""
    kind = OperationKind.DELETE if level == "strong" else OperationKind.WEAK_DELETE
    request = partial(worker.client.delete, key, **worker.write_options(level))
    return await worker.call(kind, key, request, write_fields, level=level)


async def compare_and_set(worker: WorkloadClient, key: str, value: str) -> Completion[Written]:
    """Over what the worker saw last, mostly just now; where it saw nothing, the key must be absent.

    Values are unique, so "still this version" and "still this value" are the same.
    """
    if worker.rng.random() < READ_FIRST_SHARE:
        await read(worker, key)
    expected: Value | None = worker.memory.get(key)
    request = partial(worker.client.compare_and_set, key, expected, value)
    known = None if expected is None else expected.text
    return await worker.call(OperationKind.CAS, key, request, write_fields, value=value, expected=known)


def write_fields(written: Written) -> dict[str, str]:
    """A write's answer as histories have it."""
    return {"version": written.version}


def read_fields(value: Value | None) -> dict[str, str | None]:
    """A read's answer as histories have it."""
    return {"value": None, "version": None} if value is None else {"value": value.text, "version": value.version}


COUNTERS = 2
COUNTER_READ_SHARE = 0.3
ATTEMPTS_MAX = 30
"""Against other clients; then the last conflict says that nothing was added."""


class CounterWorkload(Workload):
    """A few counters, each of which must be between what was acknowledged and what was tried."""

    name = "counter"

    async def step(self, worker: WorkloadClient) -> None:
        """Counts, or looks where a counter stands."""
        key = self._key(worker.rng.randrange(COUNTERS))
        if worker.rng.random() < COUNTER_READ_SHARE:
            await read_counter(worker, key)
        else:
            await worker.call(OperationKind.INCREMENT, key, lambda: increment(worker.client, key), value=1)

    def final_reads(self, worker: WorkloadClient) -> FinalReads:
        """Looks at each once more."""
        return (read_counter(worker, self._key(number)) for number in range(COUNTERS))

    def _key(self, number: int) -> str:
        return f"{self._prefix}counter-{number}"


async def read_counter(worker: WorkloadClient, key: str) -> Completion[Value | None]:
    """Looks where a counter stands."""
    request = partial(worker.client.get, key, consistency="strong")
    return await worker.call(
        OperationKind.COUNT, key, request, lambda found: {"value": 0 if found is None else int(found.text)}
    )


async def increment(client: AsyncClient, key: str) -> None:
    """Adds one. Raises what the client raises; a conflict at the last try, OutcomeUnknown at the first."""
    for attempts_left in range(ATTEMPTS_MAX, 0, -1):
        found = await client.get(key, consistency="strong")
        number = 1 if found is None else int(found.text) + 1
        try:
            await client.compare_and_set(key, found, str(number))
            return
        except (VersionMismatch, Exists):
            if attempts_left == 1:
                raise


LEVELS: tuple[Consistency, ...] = ("strong", "weak", "eventual")
SET_READ_SHARE = 0.02
"""How often a strong set is read while it grows; the others promise nothing before the end."""


class SetWorkload(Workload):
    """A set for each level."""

    name = "set"

    async def step(self, worker: WorkloadClient) -> None:
        """Adds an element to one of the sets."""
        if worker.rng.random() < SET_READ_SHARE:
            await self._read(worker, "strong")
            return
        level = worker.rng.choice(LEVELS)
        element = worker.new_value()
        name = self._set(level)
        request = partial(worker.client.put, f"{name}/{element}", element, **worker.write_options(level))
        await worker.call(OperationKind.ADD, name, request, write_fields, value=element, level=level)

    def final_reads(self, worker: WorkloadClient) -> FinalReads:
        """Reads all sets, by strong listings: of what was written weakly they show what has arrived anywhere."""
        return (self._read(worker, level) for level in LEVELS)

    def _set(self, level: str) -> str:
        return f"{self._prefix}set/{level}"

    async def _read(self, worker: WorkloadClient, level: str) -> Completion[list[str]]:
        name = self._set(level)

        async def elements() -> list[str]:
            listed = worker.client.list(f"{name}/", consistency="strong")
            return [entry.key.removeprefix(f"{name}/") async for entry in listed]

        return await worker.call(OperationKind.READ_ALL, name, elements, lambda found: {"value": found}, level=level)
