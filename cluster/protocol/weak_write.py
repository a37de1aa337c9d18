"""The weak write: accepts without prepare, under the coordinator's clock, and a merge where they are refused.

The write keeps one ballot and one origin from beginning to end, so it can be sent as often as need be and is applied
at most once. Never is it sent again under another ballot: a copy may be accepted somewhere already.

    1. accept, yielding, to all replicas of the key. Enough have taken it: done.
    2. refused by a promise, by a strong record, or by a higher ballot with an older origin: a merge round through the
       key's primary, which queues it behind the strong writes that stand in its way. It is then applied on top of
       edits that did not see it (Merge, in changes.py).
    3. no primary, or no majority for it: accept again, without yielding.
    4. refused again: kept aside on this node's disk and merged later; nobody knows yet.

A replica may hold an origin so far ahead that no clock which is right can have given it out: a node whose clock was
wrong wrote it. Such a record does not supersede a write, or the write would be acknowledged and never be read. Where
every replica has said that it did not take the write, it surely is nowhere, and begins anew, under a fresh ballot
above that origin. Where one may have it, or will get it, nobody may say that it is written, nor send it again.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Generator
from typing import cast

import msgspec

from kvstore.cluster.model.changes import Merge
from kvstore.cluster.model.requests import Unknown, WriteOk
from kvstore.cluster.protocol.extra_replication import ExtraReplication
from kvstore.cluster.protocol.messages import (
    Accept,
    Accepted,
    ChangeOutcome,
    NoReply,
    PeerResult,
    ReadBackResult,
    Refused,
)
from kvstore.cluster.protocol.quorum import VoteCounter
from kvstore.cluster.protocol.steps import Backoff, Propose, Replies, SendRequest, Step
from kvstore.storage.ballot import BALLOT_MAX, NONE
from kvstore.storage.record import Record


class WriteAcknowledged(msgspec.Struct, frozen=True, gc=False):
    """Enough replicas have the write on disk, or something newer that supersedes it."""


class WriteBlocked(msgspec.Struct, frozen=True, gc=False):
    """It can't be brought in now."""


class RestartAbove(msgspec.Struct, frozen=True, gc=False):
    """It surely is nowhere, and an origin from too far ahead stands in its way: begin anew, above this ballot."""

    highest: int


class WeakWrite:
    """One weak or eventual write of one key. All but `run` may be looked at from outside at any moment."""

    def __init__(
        self,
        key: bytes,
        record: Record,
        *,
        needed: int,
        majority: int,
        replicas: int,
        name_of: Callable[[int], str],
        horizon: Callable[[int], int] = lambda ballot: BALLOT_MAX,
        votes: VoteCounter = len,
        node_ids: Collection[int] = (),
    ) -> None:
        """horizon(ballot): above it lies no origin that a clock which is right gave out by now.

        slots: those of the replicas, where votes tells them apart.
        """
        self._horizon = horizon
        self._votes = votes
        self._node_ids = node_ids
        self.key = key
        self.record = record
        self.needed = needed
        self.majority = majority
        self.replicas = replicas
        self._name_of = name_of
        self.version = record.version
        """The version to report. A merge gives the write a new one if it orders the write after an edit."""
        self.acknowledged_by: set[str] = set()
        """The names of the replicas that acknowledged it."""
        self.may_be_applied = False
        """Whether anybody may hold it, or come to: nobody may say `not applied` then."""
        self.is_displaced = False
        """Whether it was refused and not merged: then it must be kept aside on disk."""
        self.unreachable: list[int] = []
        """The slots from which no answer will come to the latest round."""
        self.saw_future_version = False
        """Whether a replica holds what only a clock that is wrong can have written."""

    @property
    def first_accept(self) -> Accept:
        """What replicas are asked first. May have been sent before run() by whoever says so in may_be_applied."""
        return Accept(self.key, self.record, NONE, yielding=True)

    def run(self) -> Generator[Step, Replies, WriteAcknowledged | WriteBlocked | RestartAbove]:
        """The whole conversation."""
        yielding = True
        attempt = 0
        while True:
            replies = yield from self._accept(yielding)
            if self._has_quorum:
                return WriteAcknowledged()
            if self._may_restart(replies):
                return RestartAbove(max(reply.highest for _, reply in replies if type(reply) is Refused))
            if any(self.needs_merge(reply) for _, reply in replies):
                outcome = yield from self._merge()
                if isinstance(outcome, ReadBackResult) and self._is_from_future(outcome.record):
                    return WriteBlocked()
                if isinstance(outcome, ReadBackResult) and outcome.record is not None and not self._has_quorum:
                    yield from self._replicate_further(outcome.record)
                if self._has_quorum:
                    return WriteAcknowledged()
                if not yielding:
                    return WriteBlocked()
                yielding = False
            elif not self.may_be_applied:
                return WriteBlocked()  # nothing was sent to anybody
            else:
                attempt += 1
                yield Backoff(attempt)

    @property
    def _has_quorum(self) -> bool:
        if self._votes is len:
            return len(self.acknowledged_by) >= self.needed
        return (
            self._votes([node_id for node_id in self._node_ids if self._name_of(node_id) in self.acknowledged_by])
            >= self.needed
        )

    def _may_restart(self, replies: Replies) -> bool:
        """Whether a record from afar stands in the way, and no replica has the write, nor could take it any more."""
        refusals = [reply for _, reply in replies if type(reply) is Refused]
        if self.may_be_applied or not any(map(self.has_future_version, refusals)):
            return False
        return all(refusal.highest > self.record.ballot for refusal in refusals)

    def _accept(self, yielding: bool) -> Generator[Step, Replies, Replies]:
        was_possibly_applied = self.may_be_applied
        self.may_be_applied = True
        accept = self.first_accept if yielding else Accept(self.key, self.record, NONE)
        replies = yield SendRequest(accept, self.needed, grants=self.is_acknowledged, hedge=True, wait_for_all=True)
        results = [reply for _, reply in replies]
        self.unreachable = [node_id for node_id, reply in replies if type(reply) is NoReply]
        self.saw_future_version = self.saw_future_version or any(map(self.has_future_version, results))
        is_nowhere = len(replies) == self.replicas and all(
            is_certainly_not_accepted(reply, self.record) for reply in results
        )
        self.may_be_applied = was_possibly_applied or not is_nowhere
        self.acknowledged_by.update(self._name_of(node_id) for node_id, reply in replies if self.is_acknowledged(reply))
        self.is_displaced = self.is_displaced or any(self.needs_merge(reply) for reply in results)
        return replies

    def _merge(self) -> Generator[Step, Replies, ChangeOutcome]:
        was_possibly_applied = self.may_be_applied
        self.may_be_applied = True
        # A Propose is sent its outcome where an Ask is sent answers.
        outcome = cast(
            ChangeOutcome, (yield Propose(Merge(self.record, is_pending=True), max(self.needed, self.majority)))
        )
        if isinstance(outcome, WriteOk | ReadBackResult):
            self.is_displaced = False
        if isinstance(outcome, ReadBackResult) and self._is_from_future(outcome.record):
            self.saw_future_version = True
            # What settled there was written with a wrong clock. This write may have been there before it, and gone.
            return outcome
        if isinstance(outcome, WriteOk | ReadBackResult):
            self.acknowledged_by.update(outcome.replicas)
            self.version = self._version_after(outcome)
        elif not isinstance(outcome, Unknown):
            self.may_be_applied = was_possibly_applied
        return outcome

    def _version_after(self, merge: WriteOk | ReadBackResult) -> int:
        if isinstance(merge, WriteOk):
            return merge.version
        found = merge.record  # another node may have merged this write first
        is_this_write = found is not None and found.value_version == self.record.version
        return found.version if found is not None and is_this_write else self.record.version

    def _replicate_further(self, committed: Record) -> Generator[Step, Replies, None]:
        """The key is settled on something newer on a majority, but more replicas were asked for."""
        node_ids = yield from ExtraReplication(
            self.key, committed, needed=self.needed, majority=self.majority, votes=self._votes
        ).run()
        self.acknowledged_by.update(map(self._name_of, node_ids))

    def is_acknowledged(self, reply: PeerResult) -> bool:
        """Whether this answer acknowledges the write."""
        return is_acknowledged(reply, self.record) and not self.has_future_version(reply)

    def needs_merge(self, reply: PeerResult) -> bool:
        """Whether a merge round has to bring the write in at this replica."""
        return type(reply) is Refused and not self.is_acknowledged(reply)

    def has_future_version(self, reply: PeerResult) -> bool:
        """Whether the replica holds what only a clock that is wrong can have written."""
        return type(reply) is Refused and reply.version > self._horizon(self.record.ballot)

    def _is_from_future(self, committed: Record | None) -> bool:
        return committed is not None and committed.version > self._horizon(self.record.ballot)


def is_acknowledged(reply: PeerResult, record: Record) -> bool:
    """Whether the replica has the weak record on disk, or a newer weak record that supersedes it.

    Superseded counts only by a newer *weak* record: that one is itself never dropped without being kept aside,
    while a strong proposal that stands here may yet fail and vanish, and ours would have vanished with it.
    """
    if type(reply) is Accepted:
        return True
    return type(reply) is Refused and reply.weak and reply.version >= record.version


def is_certainly_not_accepted(reply: PeerResult, record: Record) -> bool:
    """Whether the replica surely did not accept it by this message: it refused, could not, or was never asked.

    That it holds this very write (superseded by itself) says the contrary.
    """
    if type(reply) is NoReply:
        return not reply.sent
    return type(reply) is not Accepted and not (type(reply) is Refused and reply.version == record.version)
