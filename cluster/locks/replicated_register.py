"""Implements an atomic read-modify-write register as a cluster key at the strong consistency level.

An update is a function from the old value to the new one. If this node is the key's primary, the function runs inside
the consensus round, and the update takes one round trip (CASPaxos, section 2.2). On any other node, an update is a read
followed by a conditional write, repeated until no other write comes in between. The function stays on this node, and
only values are sent.
"""

import asyncio
from collections.abc import Sequence
from functools import partial

from kvstore.cluster.coordination.internal_keys import InternalKeys
from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.coordination.writing.primary import Primary
from kvstore.cluster.locks.leader_publisher import LeaderPublisher
from kvstore.cluster.model.changes import Compute, ComputeResult, PutChange
from kvstore.cluster.model.locks import state, vote
from kvstore.cluster.model.locks.forgetting import lock_expiry_ms
from kvstore.cluster.model.locks.register import (
    MayBeChanged,
    NotChanged,
    RegisterError,
    RegisterFunction,
    RegisterResult,
)
from kvstore.cluster.model.requests import (
    Condition,
    ConditionKind,
    Conflict,
    NodeOverloaded,
    ReplicasUnavailable,
    TimedOut,
    Unknown,
    WriteOk,
)
from kvstore.cluster.protocol.messages.replication import ChangeOutcome
from kvstore.cluster.runtime.tasks import set_result_once
from kvstore.cluster.write_path.batch import Witness, batch_of_one
from kvstore.storage.ballot import unix_ms_of

CONTENT_TYPE = "application/x-kvstore-register"
RETRY_AFTER_S = 1.0
"""The retry delay suggested to a client whose update of a key kept conflicting with others until it timed out."""

ProposalOutcome = ChangeOutcome | ComputeResult
NotApplied = ReplicasUnavailable | NodeOverloaded


class ReplicatedRegisters:
    """Creates the ReplicatedRegister for a key, and holds the dependencies that all registers of a node share."""

    def __init__(self, services: NodeServices, primary: Primary, keys: InternalKeys) -> None:
        self.services = services
        self.primary = primary
        self.keys = keys
        self.publisher = LeaderPublisher(services)
        self.has_stepped_down = False
        """True once this node is shutting down.

        The node then stops acting as a primary, and forwards writes to another node.
        """

    def of(self, key: bytes, witness: Witness | None = None) -> ReplicatedRegister:
        """Return the register that is stored under `key`.

        The outcome that `witness` gets for a change is the pair of the register's values before and after it.
        """
        return ReplicatedRegister(key, self, witness)

    @property
    def majority(self) -> int:
        return self.services.topology().majority

    def is_primary_of_key(self, key: bytes) -> bool:
        """Return True if this node considers itself the primary of `key`."""
        return self.is_primary_among(self.services.topology().replicas_of(key))

    def is_primary_among(self, node_ids: Sequence[int]) -> bool:
        """Return True if this node considers itself the primary among `node_ids`, the replicas of a key."""
        services = self.services
        return not self.has_stepped_down and services.context.peer_health.primary_of(node_ids) == services.node_id


class ReplicatedRegister:
    """Reads and atomically changes the value of one replicated key. It implements the Register protocol."""

    def __init__(self, key: bytes, registers: ReplicatedRegisters, witness: Witness | None) -> None:
        self.key = key
        self._is_lock = key.startswith(state.LOCK_PREFIX)
        self._witness = witness
        self._registers = registers
        self._context = registers.services.context

    async def read(self, timeout_s: float) -> bytes | None:
        """Return the register's value from a strong read, or None if the register has no value.

        Raises NotChanged, whose reason is ReplicasUnavailable, NodeOverloaded or TimedOut.
        """
        record = await self._registers.keys.read(self.key, timeout_s)
        return record.value if record is not None else None

    async def change(self, function: RegisterFunction, timeout_s: float) -> RegisterResult:
        """Atomically apply `function` to the register's value, and return the result.

        Raises NotChanged if the change was certainly not applied (ReplicasUnavailable or NodeOverloaded), and
        MayBeChanged if the outcome is unknown.
        """
        registers = self._registers
        deadline_s = self._context.clock.monotonic_s() + timeout_s
        outcome = await self._compute(function, deadline_s) if registers.is_primary_of_key(self.key) else None
        if isinstance(outcome, ComputeResult):
            value, version = (outcome.record.value, outcome.record.version) if outcome.record else (None, 0)
            result = RegisterResult(value, outcome.is_new, version)
        elif outcome is None or (
            isinstance(outcome, NotApplied) and registers.services.is_replaced_as_primary(self.key)
        ):
            result = await self._read_and_write(function, deadline_s)
        else:
            raise _register_error(outcome)
        if self._is_lock:
            registers.publisher.publish(self.key, result.value)
        return result

    async def _read_and_write(self, function: RegisterFunction, deadline_s: float) -> RegisterResult:
        while (left_s := deadline_s - self._context.clock.monotonic_s()) > 0:
            try:
                record = await self._registers.keys.read(self.key, left_s)
            except NotChanged as error:
                if isinstance(error.reason, TimedOut):
                    raise NotChanged(ReplicasUnavailable(error.reason.needed, error.reason.got, ())) from None
                raise
            before = record.value if record is not None else None
            now_ms = self._context.ballots.now_ms()
            if self._is_lock and record is not None:
                now_ms = max(now_ms, unix_ms_of(record.version))
            after = function(before, now_ms)
            if after is None:
                return RegisterResult(before, is_new=False, version=record.version if record else 0)
            # Only a ballot is certainly later than the tokens of a forgotten lock, so such a lock gets a version first.
            is_placeholder = before is None and self._is_lock
            if is_placeholder:
                after = state.encode(state.LockState())
            condition = Condition(ConditionKind.IF_ABSENT)
            if record is not None and before is not None:
                condition = Condition(ConditionKind.IF_VERSION, record.version)
            put = PutChange(after, CONTENT_TYPE, condition, self._expiry_of(after, now_ms))
            outcome = await self._registers.services.propose(self.key, put, deadline_s)
            if isinstance(outcome, WriteOk) and not is_placeholder:
                return RegisterResult(after, is_new=True, version=outcome.version)
            if not isinstance(outcome, WriteOk | Conflict):
                raise _register_error(outcome)
        raise NotChanged(NodeOverloaded(RETRY_AFTER_S))  # Every attempt lost to a concurrent change.

    def _expiry_of(self, value: bytes, now_ms: int) -> int:
        """Return the time at which a new value of this register expires, or 0 if it does not."""
        if self._is_lock:
            return lock_expiry_ms(state.decode(value), now_ms)
        if self.key.startswith(vote.VOTE_PREFIX):
            return vote.expiry_ms(value)
        return 0

    def _compute(self, function: RegisterFunction, deadline_s: float) -> asyncio.Future[ProposalOutcome]:
        witness = self._witness
        if witness is not None:
            function, witness = _reporting_both_values(function, witness)
        compute = Compute(
            function, self._context.ballots.now_ms(), CONTENT_TYPE, self._expiry_of, is_lock=self._is_lock
        )
        future: asyncio.Future[ProposalOutcome] = asyncio.get_running_loop().create_future()
        batch = batch_of_one(self.key, compute, self._registers.majority, deadline_s, partial(set_result_once, future))
        batch.witness = witness
        self._registers.primary.submit(batch)  # A function cannot be forwarded, so this node proposes the change.
        return future


def _reporting_both_values(function: RegisterFunction, witness: Witness) -> tuple[RegisterFunction, Witness]:
    """Wrap a change and its witness, so that the witness gets the old and the new value of each proposal."""
    values_before: dict[bytes | None, bytes | None] = {}

    def recording(before: bytes | None, now_ms: int) -> bytes | None:
        after = function(before, now_ms)
        values_before[after] = before
        return after

    def reply_early(ballot: int, epoch: int, result: ComputeResult) -> None:
        if result.record is not None and result.record.value in values_before:
            witness.reply_early(ballot, epoch, (values_before[result.record.value], result.record.value))

    return recording, Witness(witness.node_ids, reply_early)


def _register_error(outcome: ProposalOutcome) -> NotChanged | MayBeChanged:
    return NotChanged(outcome) if isinstance(outcome, NotApplied) else MayBeChanged(outcome)


def change_failure_of(failure: RegisterError) -> ReplicasUnavailable | NodeOverloaded | Unknown:
    """Return the outcome to report to the client when a write to a lock or a vote failed or may have failed."""
    reason = failure.reason
    assert isinstance(reason, ReplicasUnavailable | NodeOverloaded | Unknown), reason
    return reason
