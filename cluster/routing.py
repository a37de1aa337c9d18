"""Chooses the path that a client's request takes, from its options and the policies of its keys."""

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any

from msgspec.structs import replace

from kvstore.cluster.coordination.coordinator import Coordinator
from kvstore.cluster.coordination.reading.at_least import read_at_least
from kvstore.cluster.coordination.reading.bounded_reads import BoundedReads
from kvstore.cluster.coordination.reading.replicating_read import read_and_replicate
from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.history.enforcement import PolicyEnforcer, operation_of, policies_unknown, policy_changed
from kvstore.cluster.history.policies import Policies
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.history import Author
from kvstore.cluster.model.outbox import ChangeRequest
from kvstore.cluster.model.requests import (
    FencedReadOutcome,
    NoDiskSpace,
    ReadOutcome,
    ReadRequest,
    ReplicasUnavailable,
    WriteOutcome,
    WriteRequest,
)
from kvstore.cluster.outbox.deletes import OrderedDeletes
from kvstore.cluster.outbox.service import Outbox
from kvstore.cluster.quotas.guard import QuotaGuard
from kvstore.cluster.quotas.ledger import Charge
from kvstore.cluster.runtime.tasks import await_callback
from kvstore.cluster.transactions.outcomes import TransactionOutcome, TransactionRequest
from kvstore.cluster.transactions.service import TransactionService
from kvstore.cluster.write_path.batch import OnOutcomes, RunningWrites
from kvstore.storage.ballot import unix_ms_of


class RequestRouter:
    """The entry point for the reads, writes and transactions of clients.

    `author` identifies the caller in the history of the keys that it changes. Reads and writes take a callback, so that
    an ordinary request needs no task. read() and write() must only wrap those forms: the simulator calls them, and has
    to take the same path as the HTTP handlers.
    """

    def __init__(
        self,
        services: NodeServices,
        coordinator: Coordinator,
        transactions: TransactionService,
        policies: Policies,
        guard: QuotaGuard,
        outbox_bytes_max: int,
    ) -> None:
        self._services = services
        self._coordinator = coordinator
        self._transactions = transactions
        self._policies = policies
        self._has_lease = policies.lease.is_held
        self._guard = guard
        self._quotas = guard.ledger
        self._now_s = services.context.clock.monotonic_s
        self.bounded_reads = BoundedReads(services, coordinator.reader)
        self.enforcer = PolicyEnforcer(services, policies, coordinator, transact=self._execute)
        deliver = partial(self.transact, is_admitted=True)
        self.outbox = Outbox(services, coordinator, policies, self.enforcer, self._quotas, deliver, outbox_bytes_max)
        self._outbox_keys = self.outbox.store.by_key
        outbox = self.outbox
        self._deletes = OrderedDeletes(services, outbox.store, outbox.delivery, outbox.progress, self.write_above)

    # Callers first test whether there are any prefixes, which saves these calls in a cluster without policies.

    def _has_quota(self, key: bytes) -> bool:
        return key.startswith(self._quotas.prefixes)

    def _has_policy(self, key: bytes) -> bool:
        return key.startswith(self._policies.prefixes)

    def _needs_enforcing(self, request: WriteRequest) -> bool:
        return self._has_policy(request.key) and self.enforcer.needs_enforcing(request)

    async def _confirm_policies(
        self, key: bytes, needed: int, timeout_s: float
    ) -> float | NoDiskSpace | ReplicasUnavailable:
        """Catch up with the policies for a strong write that found no lease. Return the time left, or a rejection."""
        deadline_s = self._now_s() + timeout_s
        if await self._policies.confirm(timeout_s / 2):
            return deadline_s - self._now_s()
        topology = self._services.topology()
        alive = self._services.context.peer_health.writable(topology.replicas_of(key))
        rejection = self._coordinator.check_writable(needed, needs_disk_space=False)
        if rejection is None and len(alive) >= needed:
            return ReplicasUnavailable(needed, 0, (), "this node cannot confirm that its policies are current")
        return rejection or ReplicasUnavailable(needed, len(alive), topology.names(alive))

    async def read(self, request: ReadRequest) -> FencedReadOutcome:
        """Read a key, honouring the request's consistency level, fencing token and minimum version."""
        return await _await_outcome(partial(self.begin_read, request))

    def begin_read(self, request: ReadRequest, on_outcome: Callable[[Any], None]) -> None:
        """Start a read. `on_outcome` gets the outcome or an exception once, possibly before this method returns."""
        if request.max_staleness_s is not None:
            if (found := self.bounded_reads.read_cached(request)) is not None:
                on_outcome(found)
            else:
                self._spawn(partial(self.bounded_reads.read_from_quorum, request), on_outcome, "bounded read")
        elif request.key in self._outbox_keys and request.level is not Level.STRONG:
            self.outbox.begin_estimate(request, self._begin_replica_read, on_outcome)
        else:
            self._begin_replica_read(request, on_outcome)

    def _begin_replica_read(self, request: ReadRequest, on_outcome: Callable[[Any], None]) -> None:
        if request.fence is not None:
            self._spawn(partial(self._coordinator.read_fenced, request, request.fence), on_outcome, "fenced read")
        elif request.at_least:
            read = partial(read_at_least, self._services, self._coordinator.reader, request)
            self._spawn(read, on_outcome, "read a minimum version")
        else:
            self._coordinator.reader.begin_read(request, on_outcome)

    async def replicate(self, key: bytes, needed: int, timeout_s: float, weak_version: int) -> ReadOutcome:
        """Copy a key's current record to `needed` replicas. It must reflect the weak write of `weak_version`."""
        deadline_s = self._now_s() + timeout_s
        return await read_and_replicate(self._services, self._coordinator.read, key, needed, deadline_s, weak_version)

    async def write(self, request: WriteRequest, author: Author | None = None) -> WriteOutcome:
        """Write or delete a key, honouring its policy and the request's consistency level and fencing token."""
        return await _await_outcome(partial(self.begin_write, request, author=author))

    def begin_write(
        self, request: WriteRequest, on_outcome: Callable[[Any], None], author: Author | None = None
    ) -> None:
        """Start a write. `on_outcome` gets the outcome or an exception once, possibly before this method returns."""
        if request.value is None and request.key in self._outbox_keys:
            write = partial(self._confirm_and_write, author=author)
            self._spawn(partial(self._deletes.delete, request, write), on_outcome, "delete after weak changes")
        elif request.level is Level.STRONG and not self._has_lease():
            self._spawn(partial(self._confirm_and_write, request, author), on_outcome, "confirm the policies")
        elif (
            request.fence is not None
            or (self._quotas.prefixes and self._has_quota(request.key))
            or (self._policies.prefixes and self._needs_enforcing(request))
        ):
            self._spawn(partial(self._write_in_steps, request, author), on_outcome, "write in several steps")
        else:
            self._coordinator.begin_write(request, on_outcome)

    async def _confirm_and_write(self, request: WriteRequest, author: Author | None) -> WriteOutcome:
        if request.level is not Level.STRONG or self._has_lease():
            return await self._write_in_steps(request, author)
        left_s = await self._confirm_policies(request.key, request.needed, request.timeout_s)
        if not isinstance(left_s, float):
            return left_s
        return await self._write_in_steps(replace(request, timeout_s=left_s), author)

    async def _write_in_steps(self, request: WriteRequest, author: Author | None) -> WriteOutcome:
        if not self._has_quota(request.key):
            return await self._write_admitted(request, author)
        deadline_s = self._now_s() + request.timeout_s
        as_transaction = TransactionRequest([(request.key, operation_of(request))], request.needed, request.timeout_s)
        charge = self._guard.try_admit(as_transaction.operations, author) or await self._guard.admit(
            as_transaction, request.level, author
        )
        if not isinstance(charge, Charge):
            return charge
        outcome = None
        try:
            outcome = await self._write_admitted(replace(request, timeout_s=deadline_s - self._now_s()), author)
        finally:
            self._guard.finish_write(charge, request, outcome)
        return outcome

    async def _write_admitted(self, request: WriteRequest, author: Author | None) -> WriteOutcome:
        if self._needs_enforcing(request):
            (outcome,) = await self.enforcer.write([request], request.timeout_s, author)
            return outcome
        return await self._coordinator.write(request)

    def begin_writes(
        self, requests: Sequence[WriteRequest], timeout_s: float, on_outcomes: OnOutcomes, author: Author | None = None
    ) -> None:
        """Start several strong writes to different keys with the same quorum size, which is cheaper than one by one.

        The writes are independent, and have no fencing tokens. `on_outcomes` is called as they finish, and reports each
        write exactly once. All of them time out `timeout_s` from now, regardless of their own timeouts.
        """
        if self._outbox_keys and any(each.value is None and each.key in self._outbox_keys for each in requests):
            for index, request in enumerate(requests):
                report = partial(_report_one, index, on_outcomes)
                self.begin_write(replace(request, timeout_s=timeout_s), report, author)
            return
        if self._has_lease():
            self._begin_confirmed(requests, timeout_s, on_outcomes, author)
            return

        def begin(result: object) -> None:
            if isinstance(result, float):
                self._begin_confirmed(requests, result, on_outcomes, author)
            else:
                on_outcomes([(index, result) for index in range(len(requests))])

        confirm = partial(self._confirm_policies, requests[0].key, requests[0].needed, timeout_s)
        self._spawn(confirm, begin, "confirm the policies")

    def _begin_confirmed(
        self, requests: Sequence[WriteRequest], timeout_s: float, on_outcomes: OnOutcomes, author: Author | None
    ) -> None:
        if not (self._quotas.prefixes and any(self._has_quota(request.key) for request in requests)):
            self._begin_admitted(requests, timeout_s, on_outcomes, author)
            return
        admitted: list[tuple[int, Charge]] = []
        for index, request in enumerate(requests):
            if charge := self._guard.try_admit([(request.key, operation_of(request))], author):
                admitted.append((index, charge))
            else:
                self.begin_write(
                    replace(request, timeout_s=timeout_s), partial(_report_one, index, on_outcomes), author
                )

        def report(outcomes: Sequence[tuple[int, Any]]) -> None:
            for position, outcome in outcomes:
                index, charge = admitted[position]
                self._guard.finish_write(charge, requests[index], outcome)
            on_outcomes([(admitted[position][0], outcome) for position, outcome in outcomes])

        if admitted:
            self._begin_admitted([requests[index] for index, _ in admitted], timeout_s, report, author)

    def _begin_admitted(
        self, requests: Sequence[WriteRequest], timeout_s: float, on_outcomes: OnOutcomes, author: Author | None
    ) -> None:
        enforced = self._policies.prefixes and [
            index for index, request in enumerate(requests) if self._needs_enforcing(request)
        ]
        if not enforced:
            self._coordinator.begin_writes(requests, timeout_s, on_outcomes)
            return
        for group in self.enforcer.in_groups(requests, enforced):
            write = partial(self.enforcer.write, [requests[index] for index in group], timeout_s, author)
            self._spawn(write, partial(_report_group, group, on_outcomes), "write under a policy")
        if others := sorted({*range(len(requests))}.difference(enforced)):
            self._coordinator.begin_writes(
                [requests[index] for index in others],
                timeout_s,
                lambda outcomes: on_outcomes([(others[position], outcome) for position, outcome in outcomes]),
            )

    def begin_change(self, request: ChangeRequest, on_outcome: Callable[[Any], None]) -> None:
        """Start a weak increment or append, which waits in this node's outbox."""
        if not self._policies.is_loaded:
            self._spawn(partial(self._read_policies_and_change, request), on_outcome, "read the policies")
        elif self._policies.prefixes and self.enforcer.is_too_weak(request.key, request.level, 1):
            on_outcome(policy_changed(1))
        else:
            self.outbox.begin_change(request, on_outcome)

    async def _read_policies_and_change(self, request: ChangeRequest) -> object:
        deadline_s = self._now_s() + request.timeout_s
        await self._policies.refresh(request.timeout_s / 2)
        if not self._policies.is_loaded:
            return policies_unknown(1)
        return await _await_outcome(partial(self.begin_change, replace(request, timeout_s=deadline_s - self._now_s())))

    async def transact(
        self, request: TransactionRequest, author: Author | None = None, *, is_admitted: bool = False
    ) -> TransactionOutcome:
        """Run a transaction or an atomic operation under the policies of its keys.

        `is_admitted` is for the changes in the outbox, which have passed their quotas and `writes_need` already.
        """
        if self._outbox_keys and (deleted := request.deleted_keys):
            waited = await self.outbox.progress.wait_for_keys(deleted, request.timeout_s)
            if isinstance(waited, ReplicasUnavailable):
                return waited
            request = replace(request, timeout_s=waited)
        if not self._has_lease():
            left_s = await self._confirm_policies(request.operations[0][0], request.needed, request.timeout_s)
            if not isinstance(left_s, float):
                return left_s
            request = replace(request, timeout_s=left_s)
        if self._policies.consistency.prefixes and not is_admitted:
            written = (key for key, operation in request.operations if operation.writes)
            if any(self.enforcer.is_too_weak(key, Level.STRONG, request.needed) for key in written):
                return policy_changed(request.needed)
        has_quota = self._quotas.prefixes and any(self._has_quota(key) for key, _ in request.operations)
        if is_admitted or not has_quota or request.rejection:
            return await self._transact_admitted(request, author)
        deadline_s = self._now_s() + request.timeout_s
        charge = self._guard.try_admit(request.operations, author) or await self._guard.admit(
            request, Level.STRONG, author
        )
        if not isinstance(charge, Charge):
            return charge
        try:
            return await self._transact_admitted(replace(request, timeout_s=deadline_s - self._now_s()), author)
        finally:
            charge.finish()

    async def _transact_admitted(self, request: TransactionRequest, author: Author | None = None) -> TransactionOutcome:
        if self._policies.prefixes and any(self._has_policy(key) for key, _ in request.operations):
            return await self.enforcer.transact(request, author)
        return await self._execute(request)

    async def _execute(self, request: TransactionRequest) -> TransactionOutcome:
        """Run a transaction, once no snapshot listing holds any of its keys."""
        if (wait := self._services.hooks.wait) is None:
            return await self._execute_now(request)
        with self._coordinator.tracking_delayed(request.operations):
            timeout_s = await wait([key for key, _ in request.operations], request.timeout_s)
            return await self._execute_now(replace(request, timeout_s=timeout_s))

    async def _execute_now(self, request: TransactionRequest) -> TransactionOutcome:
        coordinator = self._coordinator
        coordinator.running.add(running := RunningWrites(request.operations, 1))
        try:
            return await self._transactions.execute(request)
        finally:
            coordinator.untrack(running)

    def write_above(self, version: int) -> int:
        """Make this node's later ballots exceed `version` and return it. If it is far ahead, return 0 instead."""
        ballots = self._services.context.ballots
        if unix_ms_of(version) > ballots.now_ms() + 1000 * self._services.clock_offset_max_s:
            return 0
        ballots.absorb(version)
        return version

    def _spawn(self, operation: Callable[[], Awaitable[Any]], on_outcome: Callable[[Any], None], name: str) -> None:
        self._services.tasks.spawn(_deliver(operation, on_outcome), name)


async def _await_outcome[Outcome](begin: Callable[[Callable[[Outcome | Exception], None]], None]) -> Outcome:
    outcome: Outcome | Exception = await await_callback(begin)
    if isinstance(outcome, Exception):
        raise outcome
    return outcome


def _report_one(index: int, on_outcomes: OnOutcomes, outcome: Any) -> None:
    on_outcomes([(index, outcome)])


def _report_group(indexes: Sequence[int], on_outcomes: OnOutcomes, result: Sequence[Any] | Exception) -> None:
    outcomes = [result] * len(indexes) if isinstance(result, Exception) else result
    on_outcomes(list(zip(indexes, outcomes, strict=True)))


async def _deliver(operation: Callable[[], Awaitable[Any]], on_outcome: Callable[[Any], None]) -> None:
    """Await an operation, and pass its result or its exception to `on_outcome`."""
    try:
        outcome = await operation()
    except Exception as error:
        outcome = error
    on_outcome(outcome)
