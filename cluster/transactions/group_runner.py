"""Forms groups (group.py) of the transactions that begin together, and decides when each commits.

No transaction waits for a group to form. These choices affect only speed and availability.
"""

import asyncio
from collections.abc import Callable

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.model.intents import CommitOrAbort, TxnAttempt, TxnRecord
from kvstore.cluster.runtime.tasks import set_result_once
from kvstore.cluster.transactions.group import Group
from kvstore.cluster.transactions.outcomes import PendingTransaction
from kvstore.cluster.transactions.steps import StepRunner
from kvstore.cluster.transactions.transaction import store_outcome

GROUP_KEYS_MAX = 256
"""A group with this many keys takes no more members, because every node that resolves an intent reads them all."""
OPEN_S = 0.02
"""How long a group of a busy coordinator takes members, unless one of them is ready to commit sooner."""
LATE_MEMBER_S = 0.02
"""The shortest time for which a member that is ready waits for the others, whose replicas may have stopped."""
LATE_MEMBER_FACTOR = 3
"""The wait also grows by this multiple of the time that the first member took, because a history adds rounds."""


class GroupRunner:
    """Commits a group once none of its members is still locking keys, or after a short wait for those that are."""

    def __init__(self, services: NodeServices, attempt: TxnAttempt, runner: StepRunner) -> None:
        self.group = Group(attempt)
        self.locking: set[GroupMember] = set()
        self.running = 0
        """The number of members that have not ended their attempt."""
        self._services = services
        self._runner = runner
        self._began_s = services.context.clock.monotonic_s()
        self._ready: list[asyncio.Future[TxnRecord | None]] = []
        self._timer: asyncio.TimerHandle | None = None

    def takes_members(self) -> bool:
        return bool(self.locking) and not self._ready and len(self.group.keys) < GROUP_KEYS_MAX

    def wait_for_commit(self) -> asyncio.Future[TxnRecord | None]:
        loop = asyncio.get_running_loop()
        if self._timer is None and len(self.locking) > 1:
            elapsed_s = self._services.context.clock.monotonic_s() - self._began_s
            wait_s = min(LATE_MEMBER_S + LATE_MEMBER_FACTOR * elapsed_s, self._runner.remaining_s() / 4)
            self._timer = loop.call_later(wait_s, self.commit)
        self._ready.append(stored := loop.create_future())
        return stored

    def commit(self) -> None:
        if self._ready and not self.group.is_sealed:
            if self._timer is not None:
                self._timer.cancel()
            self._services.tasks.spawn(self._store(self.group.seal()), "commit a group of transactions")

    async def _store(self, step: CommitOrAbort) -> None:
        stored = None
        try:
            stored = await store_outcome(step, self._runner.propose)
        finally:
            for future in self._ready:
                set_result_once(future, stored)


class GroupMember:
    """The place of one transaction attempt in a group. Implements transaction.SharedDecision."""

    def __init__(self, runner: GroupRunner) -> None:
        self._runner = runner
        self.group = runner.group
        runner.locking.add(self)
        runner.running += 1

    async def commit(self, step: CommitOrAbort) -> TxnRecord | None:
        assert step.outcome is not None
        if not self.group.add(step.outcome.versions):
            return TxnRecord()
        stored = self._runner.wait_for_commit()
        self.leave()
        return await stored

    def leave(self) -> None:
        self._runner.locking.discard(self)
        if not self._runner.locking:
            self._runner.commit()

    def end(self) -> bool:
        """End this member's attempt. Return True if it was the last one of the group."""
        self.leave()
        self._runner.running -= 1
        return not self._runner.running


class OpenGroups:
    """The groups that may still take members.

    A later member delays the commit by up to a round. A group therefore closes at the end of the event loop iteration,
    unless the coordinator is so busy that the saved work matters more.
    """

    def __init__(
        self, services: NodeServices, begin: Callable[[PendingTransaction], tuple[TxnAttempt, StepRunner]]
    ) -> None:
        """`begin` creates an attempt with a new record on the replicas of a transaction's lowest key."""
        self._services = services
        self._begin = begin
        self._open: dict[tuple[frozenset[int], float], GroupRunner] = {}

    def join(self, pending: PendingTransaction, *, is_busy: bool) -> GroupMember | None:
        """Add a transaction to a group, or return None if it must run alone.

        The members have the same replicas for their lowest keys, so that none depends on replicas that it does not need
        anyway. They also have about the same deadline, which the commit uses.
        """
        keys = dict(pending.request.operations)
        kind = (frozenset(self._services.topology().replicas_of(min(keys))), round(pending.deadline_s, 1))
        runner = self._open.get(kind)
        if runner is None or not runner.takes_members():
            if not self._open:
                asyncio.get_running_loop().call_later(OPEN_S if is_busy else 0, self._open.clear)
            runner = self._open[kind] = GroupRunner(self._services, *self._begin(pending))
        return GroupMember(runner) if runner.group.join(keys) else None
