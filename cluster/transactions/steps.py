"""Carries out the steps of a transaction attempt: it sends each write to its key's primary, and runs each read."""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from functools import partial

from msgspec.structs import replace

from kvstore.cluster.coordination.coordinator import Coordinator
from kvstore.cluster.coordination.expiry import is_expired, needs_read_back
from kvstore.cluster.coordination.forwarding.joint_confirmation import confirms_with
from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.model.changes import READ_BACK
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.intents import (
    BUSY,
    TXN_RECORD_PREFIX,
    CommitOrAbort,
    ResolveIntent,
    Unconfirmed,
    WriteIntent,
    ignoring_read_lock,
)
from kvstore.cluster.model.keys import REGISTER_PREFIX
from kvstore.cluster.model.requests import ReadOk, ReadOutcome, ReadRequest, TimedOut
from kvstore.cluster.protocol.messages.replication import Change, ChangeOutcome, ReadBackResult
from kvstore.cluster.runtime.tasks import set_result_once
from kvstore.cluster.transactions.confirmation import IntentChecker
from kvstore.cluster.transactions.transaction import Observe
from kvstore.cluster.write_path.batch import ChangeBatch, OnOutcomes
from kvstore.storage.ballot import NONE, ballot_of

RESOLVE_TIMEOUT_S = 2.0
"""The timeout for a transaction's background cleanup, such as unlocking a key or letting its stored outcome expire."""
RETRY_DELAY_S = 0.02
"""The delay before a transaction's commit is retried, and the longest random delay before a retry after a conflict."""

Steps = Sequence[tuple[bytes, Change | Observe]]


class StepRunner:
    """Runs the steps of one transaction attempt, or of one piece of cleanup, until a deadline."""

    def __init__(
        self,
        services: NodeServices,
        coordinator: Coordinator,
        checker: IntentChecker,
        deadline_s: float,
        created_ms: int = 0,
    ) -> None:
        """Create the runner. No write of a transaction record gets a ballot from before `created_ms`.

        A node of release 0.7.0 relies on that, because it commits under such a ballot without a prepare.
        """
        self._services = services
        self._context = services.context
        self._barriers = services.replica.barriers
        self._ended_barriers = self._barriers.ended
        self._coordinator = coordinator
        self._checker = checker
        self._majority = services.topology().majority
        self._deadline_s = deadline_s
        self._record_floor = created_ms and ballot_of(created_ms, 0, 0)
        self.lock_deadline_s = deadline_s
        """The time by which the keys must be locked or read."""
        self.needed = self._majority
        """The number of replicas that must have each committed value."""
        self.above = NONE
        """The ballot that the intents, and so the new versions of the keys, must exceed."""
        self.trusts_own_replica = False
        """True for a first attempt. After a conflict, which a stale read can cause, all reads ask a majority."""

    def remaining_s(self) -> float:
        return self._deadline_s - self._context.clock.monotonic_s()

    async def propose(self, steps: Steps) -> list[ChangeOutcome]:
        """Run the steps of one phase concurrently, and return their outcomes in order.

        A commit or abort is retried until it is chosen or the deadline passes, because the transaction's outcome is
        unknown until then.
        """
        while True:
            finished: asyncio.Future[list[ChangeOutcome]] = asyncio.Future()
            self.begin(steps, partial(set_result_once, finished))
            outcomes = await finished
            must_retry = type(outcomes[0]) is not ReadBackResult and type(steps[0][1]) is CommitOrAbort
            if not must_retry or self.remaining_s() <= RETRY_DELAY_S:
                return outcomes
            await asyncio.sleep(RETRY_DELAY_S)

    def begin(self, steps: Steps, on_finished: Callable[[list[ChangeOutcome]], None]) -> None:
        """Start the steps of one phase. `on_finished` gets their outcomes in order, possibly before this returns."""
        outcomes: list[ChangeOutcome] = [BUSY] * len(steps)
        missing = len(steps)

        def collect(reported: Sequence[tuple[int, ChangeOutcome]]) -> None:
            nonlocal missing
            for index, outcome in reported:
                outcomes[index] = outcome
                if type(outcome) is ReadBackResult:
                    if outcome.record is not None:
                        self._context.ballots.absorb(outcome.record.ballot)
                elif type(steps[index][1]) is ResolveIntent:
                    self.submit_in_background([steps[index]])
            missing -= len(reported)
            if not missing:
                on_finished(outcomes)

        self._submit(self._batch_of(steps, collect))

    def submit_in_background(self, steps: Steps) -> None:
        """Start cleanup steps with a deadline of their own, and ignore their outcomes."""
        deadline_s = self._context.clock.monotonic_s() + RESOLVE_TIMEOUT_S
        batch = ChangeBatch(steps, self._majority, deadline_s, _ignore)  # type: ignore[arg-type]
        self._track_unlocks(batch)
        self._coordinator.submit(batch, range(len(steps)))

    def prepare_commit(self, record_key: bytes) -> None:
        """Prepare a ballot for the transaction record while the keys are being locked."""
        batch = ChangeBatch([(record_key, READ_BACK)], self._majority, self._deadline_s, _ignore)
        batch.above = self._record_floor
        self._submit(batch)

    async def check(self, held: Mapping[bytes, ReadBackResult]) -> bool:
        """Return True if every key still holds the record in `held`. False means only that this is not certain."""
        if not await self._checker.are_in_place(held, self._deadline_s):
            return False
        for outcome in held.values():
            if self._may_have_purged() if outcome.record is None else is_expired(self._context, outcome.record):
                return False
        return True

    def check_locally(self, record_key: bytes, held: Mapping[bytes, ReadBackResult]) -> Unconfirmed | None:
        """Do this node's part of `check` if the record's primary is distant and can do the rest. Else return None."""
        health = self._context.peer_health
        if not health.distances.far:
            return None
        topology = self._services.topology()
        primary = next(iter(health.writable(topology.replicas_of(record_key))), None)
        if primary is None or primary not in health.distances.far:
            return None
        ballots = {}
        for key, outcome in held.items():
            if outcome.record is None or is_expired(self._context, outcome.record):
                return None
            ballots[key] = outcome.record.ballot
        unconfirmed = Unconfirmed(ballots, topology.epoch)
        return unconfirmed if confirms_with(self._services, primary, unconfirmed) else None

    def _may_have_purged(self) -> bool:
        """Return True if a key that is absent now may have been created, deleted and purged during this attempt.

        Every purge needs a GC barrier on every member, which ends after the purged writes were made.
        """
        return self._barriers.ended != self._ended_barriers

    def _batch_of(self, steps: Steps, on_outcomes: OnOutcomes) -> ChangeBatch:
        """Return a batch with the quorum size, the lowest ballot and the deadline that the steps need."""
        batch = ChangeBatch(steps, self._majority, self._deadline_s, on_outcomes)  # type: ignore[arg-type]
        for key, step in steps:
            if type(step) is ResolveIntent:
                if step.committed and self.needed > batch.needed:
                    batch.needed = self.needed
                continue
            if key.startswith(TXN_RECORD_PREFIX):
                batch.above = max(batch.above, self._record_floor)
            elif self.above > batch.above and type(step) is WriteIntent:
                batch.above = self.above
            if (type(step) is WriteIntent and step.operations) or (type(step) is Observe and step.waits):
                batch.deadline_s = self.lock_deadline_s
        return batch

    def _submit(self, batch: ChangeBatch) -> None:
        steps: Steps = batch.changes  # type: ignore[assignment]
        self._track_unlocks(batch)
        for index, (key, step) in enumerate(steps):
            if type(step) is Observe:
                self._read(key, step, batch.deadline_s, partial(self._on_read, batch, index))
            elif batch.needed > self._majority and key.startswith(REGISTER_PREFIX):
                # `w` applies to the request's own keys. Their histories can have other replicas.
                self._coordinator.submit(replace(batch, needed=self._majority), (index,))
            else:
                self._coordinator.submit(batch, (index,))

    def _track_unlocks(self, batch: ChangeBatch) -> None:
        if type(batch.changes[0][1]) is ResolveIntent:
            self._coordinator.track(batch)  # The keys may be unlocked after the transaction has responded.

    def _read(self, key: bytes, step: Observe, deadline_s: float, on_outcome: Callable[[ReadOutcome], None]) -> None:
        services = self._services
        if step.may_be_stale and self.trusts_own_replica and services.node_id in services.topology().replicas_of(key):
            state = services.replica.peek_readable(key)
            if state is not None and not needs_read_back(self._context, state.record):
                on_outcome(ReadOk(state.record, 1, ()))
                return
        request = ReadRequest(key, Level.STRONG, self._majority, deadline_s - self._context.clock.monotonic_s())
        self._coordinator.reader.begin_read(request, on_outcome, waits=step.waits)

    def _on_read(self, batch: ChangeBatch, index: int, found: ReadOutcome) -> None:
        outcome: object = BUSY if isinstance(found, TimedOut) else found
        if isinstance(found, ReadOk):
            record = ignoring_read_lock(found.record)
            is_unsettled = self._may_have_purged() if record is None else needs_read_back(self._context, record)
            outcome = BUSY if is_unsettled else ReadBackResult(record, found.replicas)
        batch.on_outcomes([(index, outcome)])


def _ignore(outcomes: object) -> None:
    pass
