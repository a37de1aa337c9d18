"""Takes weak increments, appends and patches into the outbox, and adds the waiting ones to weak reads."""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from msgspec.structs import replace

from kvstore.cluster.coordination.coordinator import Coordinator
from kvstore.cluster.coordination.driver import HasDeadline
from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.history.enforcement import PolicyEnforcer
from kvstore.cluster.history.policies import Policies
from kvstore.cluster.model.intents import visible_record
from kvstore.cluster.model.operations import (
    AddAction,
    AppendAction,
    AtomicOperation,
    OperationFailed,
    OperationResult,
    PatchAction,
    evaluate,
)
from kvstore.cluster.model.outbox import OutboxFull, WaitingChange, expiry_of
from kvstore.cluster.model.quotas import Growth, growth_of, usage_of
from kvstore.cluster.model.requests import ReadOk, ReadRequest, ReplicasUnavailable, TimedOut, Unknown
from kvstore.cluster.outbox.delivery import Delivery
from kvstore.cluster.outbox.progress import POLL_S, DeliveryProgress, has_majority
from kvstore.cluster.outbox.store import KeyOutbox, OutboxStore, Summary
from kvstore.cluster.protocol.messages.outbox import InspectOutbox, OutboxSummary
from kvstore.cluster.protocol.messages.replication import Respond
from kvstore.cluster.quotas.ledger import WAIT_SHARE, Charge, QuotaLedger
from kvstore.cluster.transactions.outcomes import TransactionOutcome, TransactionRequest
from kvstore.cluster.write_path.batch import Writes
from kvstore.storage.ballot import NONE
from kvstore.storage.record import Record, ReplicaState

READ_TIMEOUT_S = 1.0
"""How long a change waits for another node's replica of its key. It is then stored without knowing the value."""
DISCARD_INTERVAL_MS = 1_000
"""The shortest time between two searches of a full outbox for expired changes, each of which looks at all of them."""
IN_DOUBT = "it does not know yet whether the required version includes its own weak changes"
_UNKNOWN = Unknown(1, 0, (), None)
OnOutcome = Callable[[Any], None]
BeginRead = Callable[[ReadRequest, OnOutcome], None]


class Outbox:
    def __init__(
        self,
        services: NodeServices,
        coordinator: Coordinator,
        policies: Policies,
        enforcer: PolicyEnforcer,
        quotas: QuotaLedger,
        transact: Callable[[TransactionRequest], Awaitable[TransactionOutcome]],
        bytes_max: int,
    ) -> None:
        self._services = services
        self._ballots = services.context.ballots
        self._coordinator = coordinator
        self._deferred = coordinator.deferred
        self._policies = policies
        self._enforcer = enforcer
        self._quotas = quotas
        self._run_id = services.context.random.getrandbits(63)
        self._swept_ms = 0
        self.store = OutboxStore(services, bytes_max)
        self.delivery = Delivery(services, self.store, coordinator, transact, enforcer.limit_growth, self._run_id)
        self.progress = DeliveryProgress(services, coordinator, self.store)

    def acknowledged_count(self) -> int:
        """Return the number of waiting changes that may have been acknowledged."""
        return sum(map(len, self.store.by_partition.values())) - len(self.store.on_removed)

    async def handle(self, request: InspectOutbox, respond: Respond, token: int) -> None:
        """Reply once a restart can bring back neither a removed change nor an earlier ballot."""
        services = self._services
        changes = [change for waiting in self.store.by_partition.values() for change in waiting.values()]
        runs = frozenset({self._run_id, *(change.run for change in changes)})
        earliest_ms = min([self._ballots.now_ms(), *(change.taken_ms for change in changes)])
        self._ballots.check_next_durable()
        await services.ballots_durable()
        await services.commits.wait(services.commits.ticket)
        respond(token, OutboxSummary(services.topology().epoch, runs, earliest_ms))

    def is_full(self) -> bool:
        """Return True if the outbox rejects changes for lack of space."""
        if self.store.is_full:
            self._discard_expired()
        return self.store.is_full

    def begin_change(self, request: Writes, on_outcome: OnOutcome, charge: Charge | None = None) -> None:
        """Store a change, and pass an OperationResult with this node's estimate, or a failure, to `on_outcome`."""
        key, _ = request.operations[0]
        health = self._services.health
        deadline_s = self._services.context.clock.monotonic_s() + request.timeout_s
        if health.flags and (rejection := self._rejection()) is not None:
            on_outcome(rejection)
        elif key.startswith(self._policies.prefixes) and self._policies.table.policy_of(key).keep_versions:
            on_outcome(self._enforcer.weak_write_violation(key))
        elif not health.flags and (state := self._own_state(key)) is not None:
            # The state may not be on disk yet, but it gets there no later than the change.
            self._add(request, deadline_s, None, on_outcome, ReadOk(visible_record(state.record), 1, ()), charge)
        else:
            read = ReadRequest(key, request.level, 1, min(READ_TIMEOUT_S, request.timeout_s / 2), ignores_intent=True)
            on_read = partial(self._add, request, deadline_s, self.store.by_key.get(key), on_outcome, charge=charge)
            self._coordinator.reader.begin_read(read, on_read)

    def _own_state(self, key: bytes) -> ReplicaState | None:
        """Return the key's state if this node's replica has it in memory, and a weak read would show nothing newer."""
        topology = self._services.topology()
        is_replica = topology.change is None and self._services.node_id in topology.replicas_of(key)
        return self._services.replica.peek(key) if is_replica and key not in self._deferred else None

    def _rejection(self) -> object:
        reason = self._services.health.read_rejection(allows_unverified=True)
        rejection = self._coordinator.check_writable(1, needs_disk_space=True)
        return rejection or (reason and ReplicasUnavailable(1, 0, (), reason))

    def _add(
        self,
        request: Writes,
        deadline_s: float,
        earlier: KeyOutbox | None,
        on_outcome: OnOutcome,
        found: object,
        charge: Charge | None = None,
    ) -> None:
        """Apply a change to the key's estimate, charge its quotas, store it, and respond once it is durable."""
        key, operation = request.operations[0]
        now_ms = self._ballots.now_ms()
        current = found.record if isinstance(found, ReadOk) else None
        outbox = self.store.by_key.get(key) or earlier or KeyOutbox()
        start = outbox.start_from(current)
        action = operation.action
        cluster_ms = self._ballots.cluster_time_ms()
        summary = outbox.summary(start, cluster_ms) if type(action) is AppendAction and outbox.changes else None
        before, omitted_bytes = summary or (self.store.estimate(key, outbox, current, cluster_ms), 0)
        expiry = expiry_of(operation, start, before, outbox.last, now_ms)
        operation = replace(operation, now_ms=now_ms)
        limited = self._with_size_limit(key, operation, omitted_bytes)
        if type(action) is PatchAction and start is not None:  # It must come after all that this node has read.
            self._ballots.absorb(max(start.version, current.version if current else NONE))
        version = self._ballots.next_ballot(request.above)
        evaluated = evaluate((limited,), before, version)
        if isinstance(evaluated, OperationFailed):
            on_outcome(self._enforcer.violation_of(key, operation, evaluated.reason) or evaluated.reason)
            return
        result = replace(evaluated.results[0], size=evaluated.results[0].size + omitted_bytes)
        if charge is None and key.startswith(self._quotas.prefixes):
            growth = self._growth(key, before, omitted_bytes, result.size)
            if (charge := self._quotas.try_charge(growth)) is None:
                self._services.tasks.spawn(
                    self._wait_for_quota(request, growth, deadline_s, on_outcome), "check a quota"
                )
                return
            charge.finish()  # The outbox may be full.
        topology = self._services.topology()
        node_id = self._services.node_id
        may_leave = topology.last_change is not None and topology.is_transient(node_id)
        if (
            may_leave
            or type(action) is not AddAction
            or not self.store.add_to_last(outbox, action.by, expiry, request.above)
        ):
            stored = self._store_change(key, operation, expiry, version, result.size)
            if stored is None:
                on_outcome(OutboxFull())
                return
            outbox = stored
        if charge is not None:
            number = outbox.note_lifetime(before, evaluated.record)
            charge.finish(partial(outbox.takes_space, number, self._ballots.now_ms), partial(self._lacks_majority, key))
        if summary is not None and type(action) is AppendAction:
            outbox.note_append(action.value, Summary(replace(evaluated.record, value=b""), result.size))
        else:
            self.store.cache(key, outbox, (outbox.start_from(current), evaluated.record))
        result = replace(result, version=outbox.version, replicas=(topology.name_of(node_id),))
        response = _Response(self._services, deadline_s, on_outcome, result, _UNKNOWN)
        if may_leave:  # The membership change does not wait for this change, so its client must.
            self.store.on_removed[self.store.last_number] = response.send
        else:
            self._services.commits.on_durable(outbox.ticket, response.send)

    def _with_size_limit(self, key: bytes, operation: AtomicOperation, omitted_bytes: int) -> AtomicOperation:
        """Add the size limit of the key's policy, and lower an append's limit by the bytes that the estimate omits."""
        if key.startswith(self._policies.prefixes):
            operation = self._enforcer.limit_growth(key, operation)
        if omitted_bytes and isinstance(append := operation.action, AppendAction):
            return replace(operation, action=replace(append, bytes_max=append.bytes_max - omitted_bytes))
        return operation

    def _growth(self, key: bytes, before: Record | None, omitted_bytes: int, new_bytes: int) -> Growth:
        """Return what a change adds to the usage of the key's quotas."""
        old = usage_of(key, None if before is None or before.value is None else len(before.value) + omitted_bytes)
        return growth_of([(key, usage_of(key, new_bytes) - old)], self._quotas.quotas)

    def _lacks_majority(self, key: bytes) -> bool:
        return not has_majority(self._services, self._services.trees.partition_of(key))

    async def _wait_for_quota(self, request: Writes, growth: Growth, deadline_s: float, on_outcome: OnOutcome) -> None:
        """Begin a change again once its quotas have admitted it, because the key may have changed by then."""
        verdict = await self._quotas.charge(growth, request.timeout_s * WAIT_SHARE)
        if not isinstance(verdict, Charge):
            on_outcome(verdict)
            return

        def report(outcome: object) -> None:
            if not isinstance(outcome, OperationResult):
                verdict.finish()
            on_outcome(outcome)

        left_s = deadline_s - self._services.context.clock.monotonic_s()
        self.begin_change(replace(request, timeout_s=left_s), report, verdict)

    def _store_change(
        self, key: bytes, operation: Any, expiry: tuple[int, bool], version: int, value_bytes: int
    ) -> KeyOutbox | None:
        """Store a request as a new waiting change, and return its key's outbox, or None if there is no space."""
        self._ballots.check_durable()  # The bound of the ballots then reaches the disk no later than the change.
        expires_at_ms, ends_with_key = expiry
        action = operation.action
        change = WaitingChange(
            number=self.store.last_number + 1,
            run=self._run_id,
            key=key,
            action=replace(action, version=version) if type(action) is PatchAction else action,
            created_ms=operation.now_ms,
            expires_at_ms=expires_at_ms,
            ends_with_key=ends_with_key,
            ttl_ms=operation.ttl_ms,
            version=version,
            value_bytes=value_bytes,
        )
        if (stored := self.store.add(change)) is not None:
            return stored
        self._discard_expired()
        return self.store.add(change)

    def _discard_expired(self) -> None:
        if (now_ms := self._ballots.now_ms()) >= self._swept_ms + DISCARD_INTERVAL_MS:
            self._swept_ms = now_ms
            self.delivery.discard_expired()

    def begin_estimate(self, request: ReadRequest, begin_read: BeginRead, on_outcome: OnOutcome) -> None:
        """Start a weak read with `begin_read`, and add the key's waiting changes to its result."""
        if (outbox := self.store.by_key.get(request.key)) is None:
            begin_read(request, on_outcome)
            return
        if request.at_least and outbox.has_change(request.at_least):
            request = replace(request, at_least=NONE)
        now_s = self._services.context.clock.monotonic_s
        deadline_s = now_s() + request.timeout_s

        async def read_again() -> None:
            await asyncio.sleep(POLL_S)
            self.begin_estimate(replace(request, timeout_s=deadline_s - now_s()), begin_read, on_outcome)

        def on_read(found: object) -> None:
            if not (isinstance(found, ReadOk) and outbox.hides(found.record, request.at_least)):
                self._on_read(request.key, outbox, deadline_s, on_outcome, found)
            elif now_s() + 2 * POLL_S < deadline_s:
                self._services.tasks.spawn(read_again(), "read after a delivery")
            else:
                on_outcome(ReplicasUnavailable(1, 0, (), IN_DOUBT))

        # A read of more replicas must not miss a transaction that has committed.
        begin_read(replace(request, ignores_intent=request.needed == 1), on_read)

    def _on_read(self, key: bytes, outbox: KeyOutbox, deadline_s: float, on_outcome: OnOutcome, found: object) -> None:
        if isinstance(found, ReadOk):
            record = self.store.estimate(key, outbox, found.record, self._ballots.cluster_time_ms())
            if record is not None and (record.version, record.value) != _state_of(found.record):
                # A real version would let a conditional write store the waiting changes a second time.
                version = outbox.version or self._ballots.next_ballot()
                record = replace(record, ballot=version, version=version)
                found = replace(found, record=record, is_estimate=True, change_version=outbox.version)
        response = _Response(self._services, deadline_s, on_outcome, found, TimedOut(1, 0, ()))
        self._services.commits.on_durable(outbox.ticket, response.send)


def _state_of(record: Record | None) -> tuple[int, bytes | None] | None:
    return None if record is None else (record.version, record.value)


class _Response(HasDeadline):
    """Reports a result once what it shows is safely stored, or a failure at the request's deadline."""

    def __init__(
        self, services: NodeServices, deadline_s: float, on_outcome: OnOutcome, result: object, failure: object
    ) -> None:
        self._deadlines = services.context.deadlines
        self.deadline_s = deadline_s
        self._on_outcome: OnOutcome | None = on_outcome
        self._result = result
        self._failure = failure
        self._deadlines.add(self)

    def send(self, is_applied: bool = True) -> None:
        self._deadlines.discard(self)
        if (on_outcome := self._on_outcome) is not None:
            self._on_outcome = None
            on_outcome(self._result if is_applied else self._failure)

    def expire(self, now_s: float) -> None:
        self.send(is_applied=False)
