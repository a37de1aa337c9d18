"""The register through messages: a key of the cluster at the strong level.

Where this node is the key's primary the function goes straight into its proposer, and a change is one round trip
(CASPaxos, section 2.2). Anywhere else the change is a read and a conditional write, again and again until nobody came
between: the function stays here, and only values travel.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

from kvstore.cluster.coordination.driver import ProtocolContext
from kvstore.cluster.coordination.writing.batch import batch_of_one
from kvstore.cluster.coordination.writing.primary import Primary
from kvstore.cluster.membership.topology import Topology
from kvstore.cluster.model.changes import Compute, ComputeResult, PutChange
from kvstore.cluster.model.consistency import Level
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
    ReadOk,
    ReadOutcome,
    ReadRequest,
    ReplicasUnavailable,
    TimedOut,
    Unknown,
    WriteOk,
)
from kvstore.cluster.protocol.messages import ChangeOutcome
from kvstore.cluster.runtime.tasks import set_result_once
from kvstore.storage.record import Record

CONTENT_TYPE = "application/x-kvstore-register"
RETRY_AFTER_S = 1.0
_ABSENT = Condition(ConditionKind.IF_ABSENT)

ProposalOutcome = ChangeOutcome | ComputeResult


class ReplicatedRegisters:
    """Makes a register of a key."""

    def __init__(
        self,
        context: ProtocolContext,
        primary: Primary,
        topology: Callable[[], Topology],
        own_id: int,
        read: Callable[[ReadRequest], Awaitable[ReadOutcome]],
    ) -> None:
        """read: the coordinator's."""
        self.context = context
        self.primary = primary
        self.read = read
        self.topology = topology
        self._own_id = own_id
        self.has_stepped_down = False
        """Whether this node stops: its changes travel then, as those of any node that is not the primary."""

    def of(self, key: bytes) -> ReplicatedRegister:
        """The register of this key."""
        return ReplicatedRegister(key, self)

    @property
    def majority(self) -> int:
        """Replicas that must answer."""
        return self.topology().majority

    def is_primary_of_key(self, key: bytes) -> bool:
        """Whether this node is the key's primary, as far as it knows."""
        return self.is_primary_among(self.topology().replicas_of(key))

    def is_primary_among(self, node_ids: Sequence[int]) -> bool:
        """The same of a replica set."""
        return not self.has_stepped_down and self.context.peer_health.primary_of(node_ids) == self._own_id


class ReplicatedRegister:
    """One key. See Register."""

    def __init__(self, key: bytes, registers: ReplicatedRegisters) -> None:
        self.key = key
        self._registers = registers
        self._clock = registers.context.clock

    async def read(self, timeout_s: float) -> bytes | None:
        """See Register. `why` is an Unavailable, Overloaded or TimedOut."""
        record = await self._read_record(timeout_s)
        return record.value if record is not None else None

    async def change(self, function: RegisterFunction, timeout_s: float) -> RegisterResult:
        """See Register. `why` is an Unavailable or Overloaded, or an Unknown."""
        deadline_s = self._clock.monotonic_s() + timeout_s
        if self._registers.is_primary_of_key(self.key):
            return await self._compute(function, deadline_s)
        while (left_s := deadline_s - self._clock.monotonic_s()) > 0:
            try:
                record = await self._read_record(left_s)
            except NotChanged as error:
                if isinstance(error.reason, TimedOut):
                    raise NotChanged(ReplicasUnavailable(error.reason.needed, error.reason.got, ())) from None
                raise
            before = record.value if record is not None else None
            after = function(before, self._registers.context.ballots.now_ms())
            if after is None:
                return RegisterResult(before, is_new=False)
            condition = _ABSENT
            if record is not None and before is not None:
                condition = Condition(ConditionKind.IF_VERSION, record.version)
            outcome = await self._propose(PutChange(after, CONTENT_TYPE, condition), deadline_s)
            if isinstance(outcome, WriteOk):
                return RegisterResult(after, is_new=True)
            if not isinstance(outcome, Conflict):
                raise _register_error(outcome)
        raise NotChanged(NodeOverloaded(RETRY_AFTER_S))  # others were faster each time

    async def _read_record(self, timeout_s: float) -> Record | None:
        found = await self._registers.read(ReadRequest(self.key, Level.STRONG, self._registers.majority, timeout_s))
        if isinstance(found, ReadOk):
            return found.record
        raise NotChanged(found)

    async def _compute(self, function: RegisterFunction, deadline_s: float) -> RegisterResult:
        compute = Compute(function, self._registers.context.ballots.now_ms(), CONTENT_TYPE)
        outcome = await self._propose(compute, deadline_s)
        if isinstance(outcome, ComputeResult):
            return RegisterResult(outcome.record.value if outcome.record is not None else None, outcome.is_new)
        raise _register_error(outcome)

    async def _propose(self, change: PutChange | Compute, deadline_s: float) -> ProposalOutcome:
        """How it ended. Whoever awaits it may be cancelled; what was sent goes on."""
        future: asyncio.Future[ProposalOutcome] = asyncio.get_running_loop().create_future()
        majority = self._registers.majority
        on_outcome = partial(set_result_once, future)
        if isinstance(change, Compute):  # its proposer is this node
            self._registers.primary.submit(batch_of_one(self.key, change, majority, deadline_s, on_outcome))
        else:
            self._registers.context.submit(self.key, change, majority, deadline_s, on_outcome)
        return await future


def _register_error(outcome: ProposalOutcome) -> NotChanged | MayBeChanged:
    return NotChanged(outcome) if isinstance(outcome, ReplicasUnavailable | NodeOverloaded) else MayBeChanged(outcome)


def change_failure_of(failure: RegisterError) -> ReplicasUnavailable | NodeOverloaded | Unknown:
    """What is told of a change that did not come about, or may have."""
    reason = failure.reason
    assert isinstance(reason, ReplicasUnavailable | NodeOverloaded | Unknown), reason
    return reason
