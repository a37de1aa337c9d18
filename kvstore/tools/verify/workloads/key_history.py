"""The history workload, which tests the entries that the store keeps of each change, and the plans for rollbacks."""

import random
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any

from kvstore.client.async_client import AsyncClient
from kvstore.cluster.model.history import INLINE_BYTES_MAX
from kvstore.errors import KvstoreError, NotAllowed, NotFound, Unsupported
from kvstore.tools.verify.history import OperationKind, Outcome
from kvstore.tools.verify.workloads.worker import Completion, MemberClients, RotatingKeyWorkload, WorkloadClient
from kvstore.values import Delete, Get, Put

NAMES = ("a", "b", "c")
"""The keys of a folder. There are few, so that transactions overlap and histories grow long."""
KEEP_VERSIONS = (40, 3)
"""The limits that the policy takes, starting with the first. That one needs pages, and the other is soon reached."""
DELETE_SHARE = 0.2
"""The fraction of the writes that are deletes. It is high enough that some find their key absent."""
STEP_WEIGHTS = {"change": 70, "entries": 12, "plan": 15, "erase": 2, "policy": 1}
"""Erasures and policy changes are rare, because each excuses missing entries."""
FINAL_PLANS = 8
"""How many rollbacks of each folder are planned after the load has ended."""
EPOCH = datetime.fromtimestamp(0, UTC)
MILLISECOND = timedelta(milliseconds=1)

Values = dict[str, str | None]


class HistoryWorkload(RotatingKeyWorkload):
    """Changes the keys of a folder alone and in transactions, reads their history, and plans rollbacks."""

    name = "history"
    share = 0.5
    backoff_steps = 8

    def __init__(self, prefix: str, members: MemberClients) -> None:
        super().__init__(prefix, members)
        self._policy_prefix = f"{prefix}{self.name}-"
        self._may_have_policy = False
        self._times_ms: dict[str, set[int]] = {}
        """The times of the entries that have been read, for each folder that has been used."""

    async def set_up(self, worker: WorkloadClient) -> str | None:
        """Turn history on, unless a member runs a release whose history is known to fail the checks."""
        try:
            for client in self._members.clients.values():
                with suppress(NotFound):  # The listing came with the first release that passes them.
                    await anext(client.prefix_history(self._policy_prefix), None)
        except KvstoreError as error:
            return _skip_reason(error)
        completion = await self._set_policy(worker, KEEP_VERSIONS[0])
        self._may_have_policy = completion.outcome is not Outcome.FAIL
        return None if completion.is_ok else _skip_reason(completion.error)

    async def tear_down(self, client: AsyncClient, *, keep: bool) -> str | None:
        try:
            if self._may_have_policy:
                await client.remove_policy(self._policy_prefix, accept_loss=True)
            for folder in () if keep else self._times_ms:
                for key in _keys_of(folder):
                    await client.erase_history(key)
        except KvstoreError as error:
            prefix = self._policy_prefix
            commands = f"`kvstore policy remove {prefix}` and `kvstore history --prefix {prefix} --erase`"
            return f"clean-up failed, so run {commands} later: {error}"
        return None

    async def step(self, worker: WorkloadClient) -> None:
        folder = self.next_key()
        rng = worker.rng
        keys, times_ms = _keys_of(folder), self._times_ms.setdefault(folder, set())
        match rng.choices([*STEP_WEIGHTS], [*STEP_WEIGHTS.values()])[0]:
            case "change":
                values = draw_values(rng, keys, worker.new_value)
                request = partial(_change, worker.client, values)
                await worker.call(OperationKind.CHANGE, f"{folder}/", request, dict, value=values)
            case "plan" if times_ms:
                await _plan(worker, folder, rng.choice(sorted(times_ms)) - rng.randrange(2), is_idle=False)
            case "erase":
                key = rng.choice(keys[:-1])  # The last key always has its complete history.
                await worker.call(OperationKind.ERASE, key, partial(worker.client.erase_history, key))
            case "policy":
                await self._set_policy(worker, rng.choice(KEEP_VERSIONS))
            case _:
                await self._read_entries(worker, folder, rng.choice(keys))

    async def read_key(self, worker: WorkloadClient, key: str) -> Completion[Any]:
        """Read the history of all keys in the folder named `key`, and plan rollbacks to some of the entries' times."""
        for each in _keys_of(key):
            if not (completion := await self._read_entries(worker, key, each)).is_ok:
                return completion
        times_ms = sorted(self._times_ms[key])
        for at_ms in worker.rng.sample(times_ms, min(len(times_ms), FINAL_PLANS)):
            if not (completion := await _plan(worker, key, at_ms - worker.rng.randrange(2), is_idle=True)).is_ok:
                return completion
        return Completion(Outcome.OK)

    async def _read_entries(self, worker: WorkloadClient, folder: str, key: str) -> Completion[Any]:
        async def read() -> dict[str, Any]:
            entries = [
                (entry.version, (entry.time - EPOCH) // MILLISECOND, _unpadded(entry.value))
                async for entry in worker.client.history(key)
            ]
            self._times_ms[folder].update(time_ms for _, time_ms, _ in entries)
            return {"value": entries}

        return await worker.call(OperationKind.ENTRIES, key, read, dict)

    async def _set_policy(self, worker: WorkloadClient, keep_versions: int) -> Completion[Any]:
        request = partial(worker.client.set_policy, self._policy_prefix, keep_versions=keep_versions, accept_loss=True)
        return await worker.call(OperationKind.POLICY, self._policy_prefix, request, value=keep_versions)


def draw_values(rng: random.Random, keys: Sequence[str], new_value: Callable[[], str]) -> Values:
    """Return a change of some of the keys, with None for a delete."""
    chosen = rng.sample(keys, rng.randint(1, len(keys)))
    return {key: None if rng.random() < DELETE_SHARE else new_value() for key in chosen}


def padded(value: str | None) -> bytes | None:
    """Return the bytes to write for a value. Some are too large to be stored inside their entries."""
    return None if value is None else value.encode().ljust(2 * INLINE_BYTES_MAX if value[-1] in "369" else 0)


def planned_state(
    steps: Iterable[tuple[str, str, str | None]], before: Values, after: Values, *, is_idle: bool
) -> dict[str, Any]:
    """Return the fields of a plan's completion, from each step's key, action and value, and two reads of the keys.

    A key without a step keeps its current value, which is known only if the reads before and after the plan agree. A
    key that both found absent may have existed in between, unless the workload `is_idle`.
    """
    state = {key: value for key, value in before.items() if (value or is_idle) and after.get(key, "") == value}
    unknown = []
    for key, action, value in steps:
        state[key] = value
        if action == "unknown":
            unknown.append(key)
            del state[key]
    return {"value": state, "unknown": unknown}


def _skip_reason(error: KvstoreError | None) -> str:
    if isinstance(error, NotAllowed):
        return "the token lacks admin on the prefix, such as admin:verify/, which is needed to set a policy"
    detail = "invalid response" if error is None else error.detail.rstrip(".")
    return f"{'not supported by the store' if isinstance(error, Unsupported) else 'cannot set a policy'} ({detail})"


def _keys_of(folder: str) -> list[str]:
    return [f"{folder}/{name}" for name in NAMES]


def _unpadded(value: bytes | None) -> str | None:
    return None if value is None else value.decode().rstrip()


async def _change(client: AsyncClient, values: Mapping[str, str | None]) -> dict[str, Any]:
    writes = [Delete(key) if (data := padded(value)) is None else Put(key, data) for key, value in values.items()]
    match writes:
        case [Put(key, written)]:
            results = [await client.put(key, written, consistency="strong")]
        case [Delete(key)]:
            results = [await client.delete(key, consistency="strong")]
        case _:
            results = await client.txn(writes)
    return {"value": {key: result.version for key, result in zip(values, results, strict=True)}}


async def _plan(worker: WorkloadClient, folder: str, at_ms: int, *, is_idle: bool) -> Completion[Any]:
    client, keys = worker.client, _keys_of(folder)

    async def read_keys() -> Values:
        found = await client.txn([Get(key) for key in keys])
        return {key: None if each is None else _unpadded(each.value) for key, each in zip(keys, found, strict=True)}

    async def plan() -> dict[str, Any]:
        before = await read_keys()
        steps = [
            (step.key, step.action, None if step.entry is None else _unpadded(step.entry.value))
            async for step in client.plan_rollback(f"{folder}/", EPOCH + at_ms * MILLISECOND)
        ]
        return planned_state(steps, before, await read_keys(), is_idle=is_idle)

    clocks = {"clocks_jump": True} if worker.clocks_jump else {}
    return await worker.call(OperationKind.PLAN, f"{folder}/", plan, dict, value=at_ms, **clocks)
