"""The stages that every write of a client passes, in their order.

A rule that decides whether or how a write runs is a stage here. If a write can need that stage, is_plain() must be
False for it.
"""

from collections.abc import Sequence
from functools import partial
from typing import Any

from msgspec.structs import replace

from kvstore.cluster.commands.command import Command, Kind, OnOutcome, Refused
from kvstore.cluster.commands.execution import Executor, as_write_outcome
from kvstore.cluster.commands.node_access import NodeAccess
from kvstore.cluster.commands.retries.service import Retries
from kvstore.cluster.commands.sessions import Sessions
from kvstore.cluster.history.policies import Policies
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.consistency_policies import allows_write
from kvstore.cluster.model.keys import REGISTER_PREFIX
from kvstore.cluster.model.requests import ReadOk, ReplicasUnavailable
from kvstore.cluster.outbox.deletes import OrderedDeletes
from kvstore.cluster.quotas.guard import QuotaGuard
from kvstore.cluster.quotas.ledger import Charge
from kvstore.cluster.transactions.outcomes import TransactionOutcome, TransactionRequest, TxnCompleted, TxnKeyReused
from kvstore.cluster.write_path.batch import OnOutcomes

POLICIES_UNKNOWN = "this node is new, and must first read the policies from a majority"
POLICY_CHANGED = "a policy's writes_need has changed since the request arrived"


class Pipeline:
    def __init__(
        self, node: NodeAccess, executor: Executor, retries: Retries, policies: Policies, guard: QuotaGuard
    ) -> None:
        self.node = node
        self.executor = executor
        self.retries = retries
        self.sessions = Sessions(node)
        self.policies = policies
        self._has_lease = policies.lease.is_held
        self._guard = guard
        self._quotas = guard.ledger
        self._outbox_keys = executor.outbox.store.by_key
        self._deletes = OrderedDeletes(node.services, executor.outbox.store, executor.outbox.delivery)
        self._spawn = node.services.tasks.report

    # -- The stages --------------------------------------------------------------------------------------------------

    async def run(self, command: Command) -> Any:
        """Run a command, and return its outcome. Raises Refused, RetryRefused or an error of the submitter."""
        command.start()
        self.sessions.make_room(command)
        self.retries.choose(command)
        await self.sessions.follow(command)
        outcome = await self._attempt(command)
        if self.retries.falls_back_to_record(command, outcome):
            outcome = await self._attempt(command)
        return await self.sessions.record(command, outcome)

    async def replay(self, command: Command, found: TxnKeyReused) -> Any:
        """Return the stored outcome of a retry that the node would otherwise reject."""
        command.start()
        command.fingerprint = command.submitter.fingerprint(command)
        return await self.sessions.record(command, await self.retries.complete(command, found))

    async def _attempt(self, command: Command) -> Any:
        await self.retries.prepare(command)
        await command.submitter.admit(command)
        await self._resolve_condition(command)
        outcome = await self.retries.run_once(command, self._write)
        is_converted = type(outcome) is TxnCompleted and (command.kind is Kind.WRITE or command.kind is Kind.GROUP)
        return as_write_outcome(command, outcome) if is_converted else outcome

    async def _write(self, command: Command) -> Any:
        """Run the stages that the replay of a retry skips."""
        if self.node.refusal is not None:
            return self.node.refusal(command.needed)
        try:
            return await self._after_weak_changes(command)
        except Refused as refused:
            return refused.outcome

    async def _after_weak_changes(self, command: Command) -> Any:
        """Keep a write later than the weak changes that this node has taken before it."""
        keys = self._outbox_keys and self._written_after_changes(command)
        if keys and command.level is not Level.STRONG:

            async def write(delivered_version: int) -> Any:
                command.above = max(map(self.executor.write_above, (command.above, delivered_version)))
                return await self._under_policies(command)

            return await self._deletes.delete(keys[0], command.needed, command.left_s, write)
        waited = keys and await self.node.deliveries.wait_for_keys(keys, command.left_s)
        return waited if isinstance(waited, ReplicasUnavailable) else await self._under_policies(command)

    async def _under_policies(self, command: Command) -> Any:
        await self._confirm_lease(command)
        charge, outcome = await self._charge_quotas(command), None
        try:
            await self._read_policies(command)
            if self._is_too_weak(command):  # A retry gets the level and the `w` that it needs, or a clear refusal.
                return ReplicasUnavailable(command.needed, 0, (), POLICY_CHANGED)
            outcome = await self.executor.run(command)
        finally:
            if charge is not None:
                self._guard.finish(charge, *command.operations[0], outcome)
        return outcome

    async def _resolve_condition(self, command: Command) -> None:
        """Make the write conditional on the key's current version, if that meets the client's condition."""
        if command.condition_for is not None:
            if not isinstance(found := await self.node.read(command.operations[0][0], command.left_s), ReadOk):
                raise Refused(ReplicasUnavailable(self.node.majority, getattr(found, "got", 0), ()))
            version = None if found.record is None or found.record.value is None else found.record.version
            command.change_operation(condition=command.condition_for(version))

    def _written_after_changes(self, command: Command) -> list[bytes]:
        """A delete would miss the waiting changes, and a strong write could have an older ballot than a patch."""
        outboxes, is_strong = self._outbox_keys, command.level is Level.STRONG
        return [
            key
            for key, operation in command.operations
            if key in outboxes and (operation.deletes or (is_strong and operation.writes and outboxes[key].has_patches))
        ]

    async def _confirm_lease(self, command: Command) -> None:
        """Catch up with the policies for a strong write that finds no lease."""
        if command.level is not Level.STRONG or self._has_lease() or await self.policies.confirm(command.left_s / 2):
            return
        services, needed = self.node.services, command.needed
        topology = services.topology()
        alive = services.context.peer_health.writable(topology.replicas_of(command.operations[0][0]))
        rejection = self.node.coordinator.check_writable(needed, needs_disk_space=False)
        if rejection is None and len(alive) >= needed:
            rejection = ReplicasUnavailable(needed, 0, (), "this node cannot confirm that its policies are current")
        raise Refused(rejection or ReplicasUnavailable(needed, len(alive), topology.names(alive)))

    async def _charge_quotas(self, command: Command) -> Charge | None:
        if not (self._quotas.prefixes and self._has_quota(command)) or command.is_charged or command.rejection:
            return None
        operations, author = command.operations, command.author
        verdict = self._guard.try_admit(operations, author) or await self._guard.admit(
            operations, command.level, command.left_s, author, partial(self.retries.has_earlier_outcome, command)
        )
        if not isinstance(verdict, Charge):
            raise Refused(verdict)
        return verdict

    def _has_quota(self, command: Command) -> bool:
        """The outbox charges a weak change, because its growth depends on the changes that are waiting there."""
        prefixes = self._quotas.prefixes
        return not command.is_weak_change and any(key.startswith(prefixes) for key, _ in command.operations)

    async def _read_policies(self, command: Command) -> None:
        """Read the policies after a start. A weak write may follow the copy on disk."""
        policies, is_strong = self.policies, command.level is Level.STRONG
        if not (policies.is_current if is_strong else policies.is_loaded):
            await policies.refresh(command.left_s / 2)
            if not policies.is_loaded:
                raise Refused(ReplicasUnavailable(command.needed, 0, (), "" if is_strong else POLICIES_UNKNOWN))

    def _is_too_weak(self, command: Command) -> bool:
        """Return True if a write is below the `writes_need` of its prefix."""
        if prefixes := self.policies.consistency.prefixes:
            needed, n = 1 if command.is_weak_change else command.needed, self.node.services.topology().n
            for key, operation in command.operations:
                is_subject = key.startswith(prefixes) and operation.writes and not key.startswith(REGISTER_PREFIX)
                if is_subject and not allows_write(self.policies.consistency.policy_of(key), command.level, needed, n):
                    return True
        return False

    # -- The shortcut ------------------------------------------------------------------------------------------------

    def is_plain(self, command: Command) -> bool:
        """Return True if no stage needs to do anything for a command, other than admit it at once."""
        return (
            command.session is None
            and command.condition_for is None
            and command.change_id is None
            and (command.retry_key is None or self.retries.is_ready(command))
            and self._may_write_now(command)
            and self.executor.is_direct(command)
        )

    def _may_write_now(self, command: Command) -> bool:
        policies = self.policies
        return (
            self.node.refusal is None
            and not (self._outbox_keys and self._written_after_changes(command))
            and (self._has_lease() and policies.is_current if command.level is Level.STRONG else policies.is_loaded)
            and not (policies.consistency.prefixes and self._is_too_weak(command))
        )

    def begin_plain(self, command: Command, on_outcome: OnOutcome) -> bool:
        """Start a plain command without a task, or return False if the caller must use run().

        `on_outcome` gets the outcome or an exception once, possibly before this method returns.
        """
        key, operation = command.operations[0]
        if not (self.is_plain(command) and command.submitter.try_admit(key, operation.action)):
            return False
        if self._quotas.prefixes and self._has_quota(command):
            if (charge := self._guard.try_admit(command.operations, command.author)) is None:
                return False
            on_outcome = partial(self._finish_charge, charge, command, on_outcome)
        self.executor.begin(command, command.timeout_s, on_outcome)
        return True

    def _finish_charge(self, charge: Charge, command: Command, on_outcome: OnOutcome, outcome: Any) -> None:
        self._guard.finish(charge, *command.operations[0], outcome)
        on_outcome(outcome)

    # -- The writes of batches and of the outbox ---------------------------------------------------------------------

    def begin(self, command: Command, on_outcome: OnOutcome) -> None:
        """Start any command. `on_outcome` gets its outcome, or the exception that run() raises."""
        if not self.begin_plain(command, on_outcome):
            self._spawn(partial(self.run, command), on_outcome, "run a command")

    def begin_group(self, group: Command, on_outcomes: OnOutcomes) -> None:
        """Start the writes of a group, and report each exactly once. One that has to wait runs as its own command."""
        operations = group.operations
        together: Sequence[int] = range(len(operations))
        charges: dict[int, Charge] = {}
        if not self._may_write_now(group):
            together = ()
        elif self._quotas.prefixes and self._has_quota(group):
            admit, author = self._guard.try_admit, group.author
            charges = {index: charge for index in together if (charge := admit([operations[index]], author))}
            together = [*charges]

        def report(indexes: Sequence[int], outcomes: Sequence[tuple[int, Any]]) -> None:
            for position, outcome in outcomes if charges else ():
                if (charge := charges.get(index := indexes[position])) is not None:
                    self._guard.finish(charge, *operations[index], outcome)
            on_outcomes([(indexes[position], outcome) for position, outcome in outcomes])

        def report_all(indexes: Sequence[int], result: Any) -> None:
            report(indexes, [*enumerate(result if type(result) is list else [result] * len(indexes))])

        direct, transactions = self.executor.split(operations, together)
        if len(direct) == len(operations):
            self.executor.begin_group(group, partial(report, direct) if charges else on_outcomes)
            return
        alone = ([index] for index in sorted({*range(len(operations))}.difference(together)))
        for indexes in (*alone, *transactions):
            kind, part = Kind.GROUP if len(indexes) > 1 else Kind.WRITE, [operations[index] for index in indexes]
            command = replace(group, kind=kind, operations=part, is_charged=indexes[0] in charges)
            self._spawn(partial(self.run, command), partial(report_all, indexes), "run a command")
        if direct:
            part = [operations[index] for index in direct]
            self.executor.begin_group(replace(group, operations=part), partial(report, direct))

    async def deliver(self, request: TransactionRequest) -> TransactionOutcome:
        """Apply changes from the outbox, which have passed their quotas and `writes_need` already."""
        command = Command(Kind.TRANSACTION, request.operations, Level.STRONG, request.needed, request.timeout_s)
        command.start()
        try:
            await self._confirm_lease(command)
            await self._read_policies(command)
        except Refused as refused:
            return refused.outcome  # type: ignore[no-any-return]
        return await self.executor.transact(replace(request, timeout_s=command.left_s), None)
