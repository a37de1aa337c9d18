"""The last stage of the pipeline, which sends a command to the replicas, the transaction service or the outbox."""

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from itertools import batched
from typing import Any, cast

from msgspec.structs import replace

from kvstore.cluster.commands.command import Command, Kind, OnOutcome
from kvstore.cluster.commands.retries.request_ids import RequestIds
from kvstore.cluster.coordination.coordinator import Coordinator
from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.history.enforcement import PolicyEnforcer
from kvstore.cluster.history.policies import Policies
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.history import Author
from kvstore.cluster.model.operations import AtomicOperation, OperationFailed, Operations
from kvstore.cluster.model.requests import Conflict, WriteOk
from kvstore.cluster.outbox.service import Outbox
from kvstore.cluster.quotas.ledger import QuotaLedger
from kvstore.cluster.runtime.tasks import await_callback
from kvstore.cluster.transactions.outcomes import TransactionOutcome, TransactionRequest, TxnCompleted
from kvstore.cluster.transactions.service import TransactionService
from kvstore.cluster.write_path.batch import OnOutcomes, RunningWrites, Writes
from kvstore.storage.ballot import unix_ms_of

GROUP_KEYS_MAX = 32
"""The number of unconditional writes with history that share one transaction."""


class Executor:
    def __init__(
        self,
        services: NodeServices,
        coordinator: Coordinator,
        transactions: TransactionService,
        policies: Policies,
        quotas: QuotaLedger,
        deliver: Callable[[TransactionRequest], Awaitable[TransactionOutcome]],
        outbox_bytes_max: int,
    ) -> None:
        self._services = services
        self.coordinator = coordinator
        self._transactions = transactions
        self._policies = policies
        self.request_ids = RequestIds(services, coordinator, policies, self._transact_unheld)
        self.enforcer = PolicyEnforcer(services, policies, self.request_ids.transact)
        self.outbox = Outbox(services, coordinator, policies, self.enforcer, quotas, deliver, outbox_bytes_max)

    def is_direct(self, command: Command) -> bool:
        """Return True if begin() can start the command."""
        if command.kind is not Kind.WRITE:
            return command.is_weak_change
        key, operation = command.operations[0]
        return operation.fence is None and not (self._policies.prefixes and self._needs_transaction(key, operation))

    def _needs_transaction(self, key: bytes, operation: AtomicOperation) -> bool:
        """Return True for a put or delete that the key's policy records or forbids, or may have recorded before."""
        if not key.startswith(self._policies.prefixes):
            return False
        policy = self._policies.table.policy_of(key)
        is_restricted = bool(policy.keep_versions) or policy.is_too_large(operation.action.value)  # type: ignore[union-attr]
        return is_restricted or self.request_ids.is_in_transition(key, operation.request_id)

    def split(self, operations: Operations, indexes: Sequence[int]) -> tuple[Sequence[int], list[Sequence[int]]]:
        """Split writes into those for begin_group(), and groups for run(). One that may fail by itself is alone."""
        enforced = self._policies.prefixes and [each for each in indexes if self._needs_transaction(*operations[each])]
        if not enforced:
            return indexes, []

        def can_share(key: bytes, operation: Any) -> bool:
            policy = self._policies.table.policy_of(key)
            may_fail = policy.is_too_large(operation.action.value) or operation.condition.kind
            return bool(policy.keep_versions) and not may_fail

        shared = [index for index in enforced if can_share(*operations[index])]
        alone = ([index] for index in sorted({*enforced}.difference(shared)))
        return sorted({*indexes}.difference(enforced)), [*batched(shared, GROUP_KEYS_MAX), *alone]

    def begin(self, command: Command, timeout_s: float, on_outcome: OnOutcome) -> None:
        if command.kind is Kind.WRITE:
            self.coordinator.begin_write(self._writes(command, timeout_s), on_outcome)
        else:
            self.coordinator.delayed.add(running := RunningWrites(command.operations, 1))  # A policy change waits.
            self.outbox.begin_change(self._writes(command, timeout_s), partial(self._end_change, running, on_outcome))

    def _end_change(self, running: RunningWrites, on_outcome: OnOutcome, outcome: Any) -> None:
        self.coordinator.delayed.discard(running)
        on_outcome(outcome)

    def begin_group(self, group: Command, on_outcomes: OnOutcomes) -> None:
        self.coordinator.begin_writes(self._writes(group, group.timeout_s), on_outcomes)

    def _writes(self, command: Command, timeout_s: float) -> Writes:
        above = command.above and self.write_above(command.above)
        return Writes(command.operations, command.level, command.needed, timeout_s, above)

    async def run(self, command: Command) -> Any:
        """Return the command's outcome, which is that of a transaction if the command has to run as one."""
        key, operation = command.operations[0]
        if command.is_weak_change:
            return await await_callback(partial(self.begin, command, command.left_s))
        if command.kind is Kind.WRITE and not self._needs_transaction(key, operation):
            return await self.coordinator.write(self._writes(command, command.left_s))
        if command.level is not Level.STRONG:
            return self.enforcer.weak_write_violation(key)
        stored = command.idempotency_key, command.record_keys, command.rejection, command.sizes or {}
        request = TransactionRequest(command.operations, command.needed, command.left_s, *stored)
        return await self.transact(request, command.author)

    async def transact(self, request: TransactionRequest, author: Author | None) -> TransactionOutcome:
        if (prefixes := self._policies.prefixes) and any(key.startswith(prefixes) for key, _ in request.operations):
            return await self.enforcer.transact(request, author)
        return await self._transact_unheld(request)

    async def _transact_unheld(self, request: TransactionRequest) -> TransactionOutcome:
        """Run a transaction, once no snapshot listing holds any of its keys."""
        running = RunningWrites(request.operations, 1)
        try:
            if (wait := self._services.hooks.wait) is not None:
                self.coordinator.delayed.add(running)
                request = replace(request, timeout_s=await wait([key for key, _ in running.items], request.timeout_s))
            self.coordinator.running.add(running)
            return await self._transactions.execute(request)
        finally:
            self.coordinator.untrack(running)

    def write_above(self, version: int) -> int:
        """Make this node's later ballots exceed `version` and return it. If it is far ahead, return 0 instead."""
        ballots = self._services.context.ballots
        if unix_ms_of(version) > ballots.now_ms() + 1000 * self._services.clock_offset_max_s:
            return 0
        ballots.absorb(version)
        return version


def as_write_outcome(command: Command, completed: TxnCompleted) -> Any:
    """Convert the result of a put or delete that ran as a transaction. A group that has succeeded gets a list."""
    replicas = completed.replicas
    if isinstance(completed.result, OperationFailed):
        return replace(cast(Conflict, completed.result.reason), acks=len(replicas), replicas=replicas)
    written = [WriteOk(result.version, len(replicas), replicas) for result in completed.result.results]
    return written if command.kind is Kind.GROUP else written[0]
