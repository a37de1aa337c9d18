"""Workloads that read and write plain keys.

- register: Strong operations only. Each key must be linearizable.
- convergence: Weak and eventual operations through all nodes, on both sides of any partition. All replicas must be
  equal in the end.
- counter: Increments by compare-and-set. No increment may be lost or applied twice.
- set: Unique elements, stored as one key each, are added at every consistency level. Every acknowledged element must be
  present in the end.
"""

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
"""The number of keys that a workload uses at a time. It is small, so that workers contend for them."""
READ_FIRST_SHARE = 0.7
"""The fraction of the workload's compare-and-sets that read the key first.

The others expect an outdated value, and should usually fail.
"""
CONVERGENCE_TIMEOUT_S = 60.0
"""How long replicas may take to converge after all injected faults have ended.

Anti-entropy repair runs every few seconds, and hinted handoff is faster still.
"""
POLL_EVERY_S = 0.5
"""The interval at which replicas are compared while waiting for them to converge."""


class RegisterWorkload(Workload):
    """Runs strong reads, puts, deletes and compare-and-sets on a few keys at a time.

    The workload regularly moves on to new keys, because the cost of the linearizability search grows with the number of
    operations on a key.
    """

    name = "register"
    weights: Mapping[OperationKind, float] = {
        OperationKind.READ: 0.4,
        OperationKind.CAS: 0.35,
        OperationKind.PUT: 0.2,
        OperationKind.DELETE: 0.05,
    }
    """The probability with which the workload chooses each kind of operation."""
    calls_per_key = 60
    """The average number of operations on a key before the workload moves on to new keys."""
    _calls = 0

    async def step(self, worker: WorkloadClient) -> None:
        """Run one randomly chosen operation on one of the current keys."""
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
            case _:
                raise ValueError(f"Unsupported operation: the register workload cannot run {kind}")

    def final_reads(self, worker: WorkloadClient) -> FinalReads:
        """Yield a strong read of every key that the workload may have used."""
        return (read(worker, key) for key in self._all_keys())

    def _next_key(self, worker: WorkloadClient) -> str:
        self._calls += 1
        return self._key_after(self._calls - 1, worker.rng.randrange(KEYS_AT_ONCE))

    def _key_after(self, calls: int, index: int) -> str:
        """Return the name of one of the keys that the workload uses once it has run `calls` operations."""
        return self._key(f"{calls // (KEYS_AT_ONCE * self.calls_per_key)}-{index}")

    def _all_keys(self) -> list[str]:
        """Return every key that the workload may have used so far."""
        generations = range(0, self._calls + 1, KEYS_AT_ONCE * self.calls_per_key)
        return [self._key_after(calls, index) for calls in generations for index in range(KEYS_AT_ONCE)]


class ConvergenceWorkload(RegisterWorkload):
    """Runs weak and eventual operations through every node, and finally records what each replica holds."""

    name = "convergence"
    weights = {OperationKind.WEAK_PUT: 0.7, OperationKind.WEAK_DELETE: 0.1, OperationKind.WEAK_READ: 0.2}  # noqa: RUF012
    calls_per_key = 130
    _is_inspected = False

    def __init__(self, prefix: str, members: MemberClients) -> None:
        super().__init__(prefix, members)
        assert members.nodes is not None, "The convergence workload needs kvstore nodes, because it inspects replicas."
        self._nodes = members.nodes

    async def finish(self, worker: WorkloadClient) -> bool:
        """Wait, up to a timeout, for the replicas to converge. Then record their versions as reported by each node."""
        if self._is_inspected:  # Another worker has already inspected the replicas.
            return True
        self._is_inspected = True
        await self._wait_equal()
        for endpoint in self._nodes.endpoints:
            for key in self._all_keys():
                for name, version in (await self._replica_versions(key, endpoint)).items():
                    if version != "unreachable":
                        inspect = partial(_version_fields, version)
                        await worker.call(OperationKind.INSPECT, key, inspect, dict, node=name, asked=endpoint)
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
        """Ask one node which version of `key` each replica holds. Return {} if the request fails."""
        query = {"key": key, "versions": "true"}
        try:
            page = await self._nodes.get_json("/v1/cluster/partitions", query, only=endpoint)
        except KvstoreError:
            return {}
        return {replica["name"]: replica["version"] for replica in page["replicas"]}


async def _version_fields(version: Any) -> dict[str, Any]:
    return {"version": version}


async def read(worker: WorkloadClient, key: str, level: Consistency = "strong") -> Completion[Value | None]:
    """Read a key and record the operation in the history.

    The test client remembers the result of a strong read for its next compare-and-set.
    """
    kind = OperationKind.READ if level == "strong" else OperationKind.WEAK_READ
    request = partial(worker.client.get, key, consistency=level)
    completion = await worker.call(kind, key, request, read_fields, level=level)
    if completion.is_ok and level == "strong":
        worker.memory[key] = completion.result
    return completion


async def put(worker: WorkloadClient, key: str, value: str, level: Consistency = "strong") -> Completion[Written]:
    """Write a key unconditionally and record the operation."""
    kind = OperationKind.PUT if level == "strong" else OperationKind.WEAK_PUT
    request = partial(worker.client.put, key, value, **worker.write_options(level))
    return await worker.call(kind, key, request, write_fields, value=value, level=level)


async def delete(worker: WorkloadClient, key: str, level: Consistency) -> Completion[Written]:
    """Delete a key unconditionally and record the operation."""
    kind = OperationKind.DELETE if level == "strong" else OperationKind.WEAK_DELETE
    request = partial(worker.client.delete, key, **worker.write_options(level))
    return await worker.call(kind, key, request, write_fields, level=level)


async def compare_and_set(worker: WorkloadClient, key: str, value: str) -> Completion[Written]:
    """Write a key on the condition that it is unchanged since the test client last read it.

    If the client has read no value, the key must be absent. The request compares versions, but the history records the
    expected value. The two are equivalent, because written values are unique.
    """
    if worker.rng.random() < READ_FIRST_SHARE:
        await read(worker, key)
    expected: Value | None = worker.memory.get(key)
    request = partial(worker.client.compare_and_set, key, expected, value)
    known = None if expected is None else expected.text
    return await worker.call(OperationKind.CAS, key, request, write_fields, value=value, expected=known)


def write_fields(written: Written) -> dict[str, str]:
    """Return the fields to record in the history for a successful write."""
    return {"version": written.version}


def read_fields(value: Value | None) -> dict[str, str | None]:
    """Return the fields to record in the history for a successful read."""
    return {"value": None, "version": None} if value is None else {"value": value.text, "version": value.version}


COUNTERS = 2
"""The number of counters in the counter workload. It is small, so that increments often conflict."""
COUNTER_READ_SHARE = 0.3
"""The fraction of the counter workload's iterations that read a counter instead of incrementing it."""
ATTEMPTS_MAX = 30
"""The most compare-and-set attempts for one increment. After that, the increment is recorded as a conflict."""


class CounterWorkload(Workload):
    """Increments a few counters by compare-and-set, and reads them."""

    name = "counter"

    async def step(self, worker: WorkloadClient) -> None:
        """Increment or read one randomly chosen counter."""
        key = self._key(worker.rng.randrange(COUNTERS))
        if worker.rng.random() < COUNTER_READ_SHARE:
            await read_counter(worker, key)
        else:
            await worker.call(OperationKind.INCREMENT, key, lambda: increment(worker.client, key), value=1)

    def final_reads(self, worker: WorkloadClient) -> FinalReads:
        return (read_counter(worker, self._key(number)) for number in range(COUNTERS))


async def read_counter(worker: WorkloadClient, key: str) -> Completion[Value | None]:
    """Read a counter and record the operation. An absent key counts as 0."""
    request = partial(worker.client.get, key, consistency="strong")
    return await worker.call(
        OperationKind.COUNT, key, request, lambda found: {"value": 0 if found is None else int(found.text)}
    )


async def read_elements(worker: WorkloadClient, key: str) -> Completion[Value | None]:
    """Read the words that were appended to `key`, and record the operation as a read of a set."""
    request = partial(worker.client.get, key, consistency="strong")
    return await worker.call(
        OperationKind.READ_ALL, key, request, lambda found: {"value": [] if found is None else found.text.split()}
    )


async def increment(client: AsyncClient, key: str) -> None:
    """Add 1 to a counter by compare-and-set. Retry after a conflict, but raise any other error immediately."""
    for attempts_left in range(ATTEMPTS_MAX, 0, -1):
        found = await client.get(key, consistency="strong")
        number = 1 if found is None else int(found.text) + 1
        try:
            await client.compare_and_set(key, found, str(number))
            return
        except VersionMismatch, Exists:
            if attempts_left == 1:
                raise


LEVELS: tuple[Consistency, ...] = ("strong", "weak", "eventual")
SET_READ_SHARE = 0.02
"""The fraction of the set workload's iterations that read the strongly consistent set.

The weak and eventual sets guarantee nothing until the end of the test, so they are read only then.
"""


class SetWorkload(Workload):
    """Adds unique elements to three sets, one for each consistency level."""

    name = "set"

    async def step(self, worker: WorkloadClient) -> None:
        """Add an element to one of the workload's sets, or occasionally read the strongly consistent set."""
        if worker.rng.random() < SET_READ_SHARE:
            await self._read(worker, "strong")
            return
        level = worker.rng.choice(LEVELS)
        element = worker.new_value()
        name = self._set(level)
        request = partial(worker.client.put, f"{name}/{element}", element, **worker.write_options(level))
        await worker.call(OperationKind.ADD, name, request, write_fields, value=element, level=level)

    def final_reads(self, worker: WorkloadClient) -> FinalReads:
        """Yield a final read of each set.

        Each read is a strongly consistent key listing, which also returns the elements that were added with weak
        writes.
        """
        return (self._read(worker, level) for level in LEVELS)

    def _set(self, level: str) -> str:
        return f"{self._prefix}set/{level}"

    async def _read(self, worker: WorkloadClient, level: str) -> Completion[list[str]]:
        name = self._set(level)

        async def elements() -> list[str]:
            listed = worker.client.list(f"{name}/", consistency="strong")
            return [entry.key.removeprefix(f"{name}/") async for entry in listed]

        return await worker.call(OperationKind.READ_ALL, name, elements, lambda found: {"value": found}, level=level)
