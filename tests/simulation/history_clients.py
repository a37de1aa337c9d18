"""Clients that change keys with history, read their entries, plan rollbacks, erase histories and change the policy.

They record their operations for the history checker of `kvstore verify`.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

from msgspec.structs import replace

from kvstore.cluster.history.policies import NotInForce
from kvstore.cluster.model.consistency import Level, majority
from kvstore.cluster.model.intents import TxnApplied
from kvstore.cluster.model.locks.register import RegisterError
from kvstore.cluster.model.operations import AtomicOperation, GetAction, SetAction
from kvstore.cluster.model.policies import Policy, PolicyUpdate
from kvstore.cluster.model.requests import ALWAYS, Condition, ConditionKind, Unknown, WriteOk
from kvstore.cluster.node import ClusterNode
from kvstore.cluster.transactions.outcomes import TransactionRequest, TxnCompleted
from kvstore.tools.verify.history import Invocation, OperationKind, Outcome
from kvstore.tools.verify.workloads.key_history import draw_values, padded, planned_state
from tests.simulation.clients import SimulatedClient, text_of, write_batch
from tests.simulation.history import Violation
from tests.simulation.loop import WALL_START_MS
from tests.simulation.machine import CONNECTION_REFUSED, ConnectionBroken
from tests.support import commands
from tests.support.write_requests import WriteRequest

PREFIX = "history/"
KEYS = [f"{PREFIX}{name}" for name in "abc"]
PAGE_ENTRIES = 2_000
STEPS_MAX = 20
"""A call of the history service makes several requests, each with its own timeout. A client waits for this many."""
FIRST_POLICY_TIMEOUT_S = 10.0
FINAL_PLANS = 25
Values = dict[str, str | None]


class HistoryClient(SimulatedClient):
    async def run(self) -> None:
        options, random = self.options, self.random
        while self.loop.time() < self.world.load_ends_s:
            await asyncio.sleep(random.expovariate(2 / options.think_s))
            if random.random() < options.erasures:
                await self.erase(random.choice(KEYS[:2]))  # The last key always has its complete history.
            elif random.random() < options.policy_changes:
                # If clocks differ, a plan cannot tell exactly when history was off.
                if options.has_exact_clocks and random.random() < 0.3:
                    await self.set_policy(0)
                    await self.change(draw_values(random, KEYS, self._new_value))
                keep_versions = random.choice((2, 5, 30, options.keep_versions))
                await asyncio.gather(self.set_policy(keep_versions), self.update_size_limit())
            elif (roll := random.random()) < 0.15:
                await self.entries(random.choice(KEYS), options.timeout_s)
            elif roll < 0.3:
                age_ms = random.choice((1, 1, random.randrange(1, 100), random.randrange(1, 10_000)))
                await self.plan(WALL_START_MS + int(self.loop.time() * 1000) - age_ms, options.timeout_s)
            elif roll < 0.4:
                await self.change_in_a_batch(draw_values(random, KEYS, self._new_value))
            elif roll < 0.5:  # These changes share a run.
                host = self.node()
                await asyncio.gather(*(self.change(draw_values(random, KEYS, self._new_value), host) for _ in range(4)))
            else:
                await self.change(draw_values(random, KEYS, self._new_value))

    async def turn_history_on(self) -> None:
        """Write a value that is older than the policy, and set the first policy, which a slow network can delay."""
        await self.change({KEYS[0]: self._new_value()})
        for _ in range(STEPS_MAX):
            if await self.set_policy(self.options.keep_versions, FIRST_POLICY_TIMEOUT_S):
                return
            await asyncio.sleep(self.options.timeout_s)
        raise Violation("Cannot set the first policy")

    async def read_everything(self, timeout_s: float) -> None:
        """Read all entries after the cluster has converged, and plan rollbacks to their times and to just before."""
        times: set[int] = set()
        for key in KEYS:
            if (entries := await self.entries(key, timeout_s)) is None:
                raise Violation(f"Cannot read the history of {key} after the cluster has converged")
            times |= {time_ms - earlier for _, time_ms, _ in entries for earlier in (0, 1)}
        for at_ms in self.random.sample(sorted(times), min(len(times), FINAL_PLANS)):
            if not await self.plan(at_ms, timeout_s, is_idle=True):
                raise Violation("Cannot plan a rollback after the cluster has converged")

    # -- changes ---------------------------------------------------------------------------------------------------

    async def change(self, values: Values, host: int | None = None) -> None:
        """Change one key with a write that may be retried, or several with a transaction whose condition may fail."""
        timeout_s = self.options.timeout_s
        host = self.node() if host is None else host
        call = self._begin(OperationKind.CHANGE, PREFIX, value=values)
        if len(values) > 1:
            condition = Condition(ConditionKind.IF_ABSENT) if self.random.random() < 0.1 else ALWAYS
            operations = [
                (key.encode(), AtomicOperation(SetAction(padded(value)), condition if key == KEYS[1] else ALWAYS))
                for key, value in values.items()
            ]
            request = TransactionRequest(operations, majority(self.n), timeout_s)
            outcome = await self.call(host, lambda node: commands.submit(node, request), timeout_s)
        else:
            (write,) = self._writes(values)
            if self.random.random() < self.options.request_ids:
                outcome = await self.call_with_retries(
                    host, lambda node, request_id: commands.submit(node, replace(write, request_id=request_id))
                )
            else:
                outcome = await self.call(host, lambda node: commands.submit(node, write), timeout_s)
        self._end_change(call, values, outcome)

    async def change_in_a_batch(self, values: Values) -> None:
        """Change keys with a batch, whose writes are independent."""
        parts = [{key: value} for key, value in values.items()]
        calls = [self._begin(OperationKind.CHANGE, PREFIX, value=part) for part in parts]
        writes = self._writes(values)
        result = await self.call(self.node(), lambda node: write_batch(node, writes), self.options.timeout_s)
        for index, (call, part) in enumerate(zip(calls, parts, strict=True)):
            self._end_change(call, part, result[index] if isinstance(result, list) else result)

    def _writes(self, values: Values) -> list[WriteRequest]:
        settings = "", Level.STRONG, majority(self.n), self.options.timeout_s
        return [WriteRequest(key.encode(), padded(value), *settings) for key, value in values.items()]

    def _end_change(self, call: Invocation, values: Values, outcome: Any) -> None:
        match outcome:
            case WriteOk():
                self._finish(call, Outcome.OK, value=dict.fromkeys(values, outcome.version))
            case TxnCompleted(TxnApplied(results)):
                versions = {key: result.version for key, result in zip(values, results, strict=True)}
                self._finish(call, Outcome.OK, value=versions)
            case Unknown() | ConnectionBroken():
                self._finish(call, Outcome.UNKNOWN)
            case Exception():
                raise outcome
            case _:
                self._finish(call, Outcome.FAIL, error=type(outcome).__name__)

    async def set_policy(self, keep_versions: int, timeout_s: float = 0.0) -> bool:
        """Set the policy, or remove it if `keep_versions` is 0. Return True if the change is in force."""
        timeout_s = timeout_s or self.options.timeout_s

        async def change(node: ClusterNode) -> dict[str, Any] | None:
            await node.policies.change(PREFIX.encode(), Policy(keep_versions) if keep_versions else None, timeout_s)
            with suppress(NotInForce):
                await node.policies.announce(timeout_s)
                return {}
            return None

        return await self._record(OperationKind.POLICY, PREFIX, change, timeout_s, value=keep_versions) is not None

    async def update_size_limit(self) -> None:
        """Set a limit that no value reaches. It is not recorded, because it must not affect the history settings."""
        update = PolicyUpdate(value_bytes_max=self.random.randrange(1 << 20, 2 << 20))

        async def change(node: ClusterNode) -> None:
            with suppress(RegisterError):
                await node.policies.change(PREFIX.encode(), update, self.options.timeout_s)

        await self.call(self.node(), change, self.options.timeout_s)

    async def erase(self, key: str) -> None:
        async def erase(node: ClusterNode) -> dict[str, Any]:
            await node.history.erase(key.encode(), self.options.timeout_s)
            return {}

        await self._record(OperationKind.ERASE, key, erase, self.options.timeout_s)

    # -- reads -----------------------------------------------------------------------------------------------------

    async def entries(self, key: str, timeout_s: float) -> list[Any] | None:
        async def read(node: ClusterNode) -> dict[str, Any]:
            entries, below = await node.history.entries(key.encode(), 0, None, PAGE_ENTRIES, timeout_s) or ([], 0)
            assert not below
            return {"value": [(entry.version, entry.time_ms, text_of(entry.value)) for entry in entries]}

        fields = await self._record(OperationKind.ENTRIES, key, read, timeout_s)
        return fields and fields["value"]

    async def plan(self, at_ms: int, timeout_s: float, *, is_idle: bool = False) -> bool:
        reads = [(key.encode(), AtomicOperation(GetAction())) for key in KEYS]
        request = TransactionRequest(reads, majority(self.n), timeout_s)

        async def read_keys(node: ClusterNode) -> Values:
            match await commands.submit(node, request):
                case TxnCompleted(TxnApplied(results)):
                    records = [result.returned_value for result in results]
                    return {key: record and text_of(record.value) for key, record in zip(KEYS, records, strict=True)}
            return {}

        async def plan(node: ClusterNode) -> dict[str, Any]:
            # Reading the keys first would wait for the running changes, which the plan must cope with by itself.
            before = await read_keys(node) if reads_first else {}
            table = node.policies.table
            if (page := await node.history.plan_rollback(PREFIX.encode(), at_ms, b"", timeout_s)) is None:
                return {"value": {}}
            assert page[1] is None
            steps = [(step.key.decode(), step.action, step.entry and text_of(step.entry.value)) for step in page[0]]
            if node.policies.table is not table or not table.has_history_under(PREFIX.encode()):
                before = {}  # While history is off, a plan may leave out keys that have changed.
            after = before if is_idle or not before else await read_keys(node)
            return planned_state(steps, before, after, is_idle=is_idle)

        reads_first = is_idle or self.random.random() < 0.5
        is_past = self.options.has_exact_clocks and at_ms < WALL_START_MS + int(self.loop.time() * 1000)
        clocks = {"past": is_past, "clocks_jump": bool(self.options.jumps_rate and self.options.far_jumps)}
        return await self._record(OperationKind.PLAN, PREFIX, plan, timeout_s, value=at_ms, **clocks) is not None

    # -- recording -------------------------------------------------------------------------------------------------

    async def _record(
        self,
        kind: OperationKind,
        key: str,
        work: Callable[[ClusterNode], Awaitable[dict[str, Any] | None]],
        timeout_s: float,
        **fields: Any,
    ) -> dict[str, Any] | None:
        """Run `work` on a random node. It returns the fields of the completion, or None if its outcome is unknown."""

        async def attempt(node: ClusterNode) -> dict[str, Any] | None:
            with suppress(RegisterError):
                return await work(node)
            return None

        call = self._begin(kind, key, **fields)
        result = await self.call(self.node(), attempt, timeout_s, extra_wait_s=STEPS_MAX * timeout_s / 4)
        if isinstance(result, dict):
            self._finish(call, Outcome.OK, **result)
            return result
        self._finish(call, Outcome.FAIL if result is CONNECTION_REFUSED else Outcome.UNKNOWN)
        return None

    def _begin(self, kind: OperationKind, key: str, **fields: Any) -> Invocation:
        process = f"{self.name}.{self._new_value()}"
        self.world.trace.note(self.loop.time(), f"{process} begins {kind} {key} {fields}")
        return self.world.history_calls.begin(process, kind, key, **fields)

    def _finish(self, call: Invocation, outcome: Outcome, **fields: Any) -> None:
        self.world.trace.note(self.loop.time(), f"{call.process} ends {call.op} {call.key}: {outcome} {fields}")
        self.world.history_calls.end(call, outcome, **fields)
