"""Takes weak increments and appends into the outbox, and adds the waiting ones to weak reads."""

from __future__ import annotations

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
from kvstore.cluster.model.operations import AddAction, AtomicOperation, OperationFailed, evaluate
from kvstore.cluster.model.outbox import ChangeRequest, WaitingChange
from kvstore.cluster.model.requests import PolicyViolation, ReadOk, ReadRequest, ReplicasUnavailable, TimedOut, Unknown
from kvstore.cluster.outbox.delivery import Delivery
from kvstore.cluster.outbox.store import KeyOutbox, OutboxStore
from kvstore.cluster.transactions.outcomes import TransactionOutcome, TransactionRequest
from kvstore.storage.record import Record, ReplicaState

READ_TIMEOUT_S = 1.0
"""How long a change waits for another node's replica of its key. It is then stored without knowing the value."""
OUTBOX_FULL = (
    "this node has no space for more weak increments and appends until it has delivered the waiting ones. "
    "Bring the missing nodes back"
)
_UNKNOWN = Unknown(1, 0, (), None)
OnOutcome = Callable[[Any], None]


class Outbox:
    def __init__(
        self,
        services: NodeServices,
        coordinator: Coordinator,
        policies: Policies,
        enforcer: PolicyEnforcer,
        transact: Callable[[TransactionRequest], Awaitable[TransactionOutcome]],
        bytes_max: int,
    ) -> None:
        self._services = services
        self._ballots = services.context.ballots
        self._coordinator = coordinator
        self._deferred = coordinator.deferred
        self._policies = policies
        self._enforcer = enforcer
        self._run_id = services.context.random.getrandbits(63)
        self._swept_ms = 0
        self.store = OutboxStore(services, bytes_max)
        self.delivery = Delivery(services, self.store, coordinator, transact, enforcer.limit_growth, self._run_id)

    def acknowledged_count(self) -> int:
        """Return the number of waiting changes that may have been acknowledged."""
        return sum(map(len, self.store.by_partition.values())) - len(self.store.on_removed)

    def begin_change(self, request: ChangeRequest, on_outcome: OnOutcome) -> None:
        """Store a change, and pass an OperationResult with this node's estimate, or a failure, to `on_outcome`."""
        key = request.key
        health = self._services.health
        deadline_s = self._services.context.clock.monotonic_s() + request.timeout_s
        if health.flags and (rejection := self._rejection()) is not None:
            on_outcome(rejection)
        elif key.startswith(self._policies.prefixes) and self._policies.table.policy_of(key).keep_versions:
            on_outcome(PolicyViolation(key, 0))
        elif not health.flags and (state := self._own_state(key)) is not None:
            # The state may not be on disk yet, but it gets there no later than the change.
            self._add(request, deadline_s, None, on_outcome, ReadOk(visible_record(state.record), 1, ()))
        else:
            read = ReadRequest(key, request.level, 1, min(READ_TIMEOUT_S, request.timeout_s / 2), ignores_intent=True)
            on_read = partial(self._add, request, deadline_s, self.store.by_key.get(key), on_outcome)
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
        self, request: ChangeRequest, deadline_s: float, earlier: KeyOutbox | None, on_outcome: OnOutcome, found: object
    ) -> None:
        key = request.key
        now_ms = self._ballots.now_ms()
        current = found.record if isinstance(found, ReadOk) else None
        outbox = self.store.by_key.get(key) or earlier or KeyOutbox()
        before = outbox.estimate(current, now_ms)
        expiry = _expiry_of(request, outbox, before, now_ms)
        operation = AtomicOperation(request.action, ttl_ms=request.ttl_ms, now_ms=now_ms)
        is_limited = key.startswith(self._policies.prefixes)
        limited = self._enforcer.limit_growth(key, operation) if is_limited else operation
        evaluated = evaluate((limited,), before, self._ballots.next_ballot())
        if isinstance(evaluated, OperationFailed):
            on_outcome(self._enforcer.violation_of(key, operation, evaluated.reason) or evaluated.reason)
            return
        topology = self._services.topology()
        node_id = self._services.node_id
        may_leave = topology.last_change is not None and topology.is_transient(node_id)
        action = request.action
        if may_leave or type(action) is not AddAction or not self.store.add_to_last(outbox, action.by, expiry):
            stored = self._store(WaitingChange(self.store.last_number + 1, self._run_id, key, action, now_ms, *expiry))
            if stored is None:
                on_outcome(ReplicasUnavailable(1, 0, (), OUTBOX_FULL))
                return
            outbox = stored
        outbox.cached = outbox.start_from(current), evaluated.record
        result = replace(evaluated.results[0], replicas=(topology.name_of(node_id),))
        response = _Response(self._services, deadline_s, on_outcome, result, _UNKNOWN)
        if may_leave:  # The membership change does not wait for this change, so its client must.
            self.store.on_removed[self.store.last_number] = response.send
        else:
            self._services.commits.on_durable(outbox.ticket, response.send)

    def _store(self, change: WaitingChange) -> KeyOutbox | None:
        """Store a change. If there is no space, first discard the expired changes, at most once a second."""
        if (stored := self.store.add(change)) is not None or change.created_ms < self._swept_ms + 1_000:
            return stored
        self._swept_ms = change.created_ms
        self.delivery.discard_expired()
        return self.store.add(change)

    def with_waiting_changes(self, request: ReadRequest, on_outcome: OnOutcome) -> OnOutcome:
        """Return a callback for a weak read of a key in `store.by_key`, which passes on the estimate."""
        deadline_s = self._services.context.clock.monotonic_s() + request.timeout_s
        return partial(self._on_read, self.store.by_key[request.key], deadline_s, on_outcome)

    def _on_read(self, outbox: KeyOutbox, deadline_s: float, on_outcome: OnOutcome, found: object) -> None:
        if isinstance(found, ReadOk):
            record = outbox.estimate(found.record, self._ballots.now_ms())
            if record is not None and (record.version, record.value) != _state_of(found.record):
                # A real version would let a conditional write store the waiting changes a second time.
                version = self._ballots.next_ballot()
                found = replace(found, record=replace(record, ballot=version, version=version), is_estimate=True)
        response = _Response(self._services, deadline_s, on_outcome, found, TimedOut(1, 0, ()))
        self._services.commits.on_durable(outbox.ticket, response.send)


def _expiry_of(request: ChangeRequest, outbox: KeyOutbox, before: Record | None, now_ms: int) -> tuple[int, bool]:
    """Return the fields `expires_at_ms` and `ends_with_key` of a new change."""
    if before is None or before.value is None:
        return request.ttl_ms and now_ms + request.ttl_ms, bool(request.ttl_ms)
    if before.expires_at_ms or not request.ttl_ms:
        return before.expires_at_ms, bool(before.expires_at_ms)
    last = next(reversed(outbox.changes.values()), None)  # Equal times let the increments add up.
    return (last.expires_at_ms if last else 0) or now_ms + request.ttl_ms, False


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
