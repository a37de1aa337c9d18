"""Verification: a node that starts takes part in nothing until it is clear that its memory is whole.

An acceptor that forgot what it promised or accepted may make two majorities that share no memory. It can't know by
itself that its folder is empty, foreign or older than it was; so it asks. Until a majority of the members, itself
included, have told what they remember of it, it is unverified; one who remembers more, then or at any later time,
sends it into recovery (recovery.py).

A node recovers, besides, where its log was cut short by damage, where an earlier recovery was not finished, where
another process came up as this member after it, and where a row has rotted that nothing can tell the key of.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from enum import Enum, IntEnum

from kvstore.cluster.membership.health import HealthFlag
from kvstore.cluster.model.consistency import majority
from kvstore.cluster.protocol.heartbeat_messages import RememberedState

NO_FLAGS = HealthFlag(0)
UNVERIFIED_FROM = "unverified_from"
"""The fact that says with which commit sequence an unverified run began; empty once a run was verified. A folder that
went back in time must not get past what the others remember by what it commits while it still asks."""
DIRECTORY_IDENTITY = "place"
"""The fact that says on which disk and since when this folder is, in a way that no copy of it shares. A folder that is
elsewhere now may be an older state of itself, of which only some have heard: see Verification. Behind a blank stands
where it was before, if it was ever put back from a copy, or moved."""
RECOVERY = "recovery"
"""The fact that says why a recovery was begun; empty when there is none, or when it is finished."""

_NEW_CLUSTER_ADVICE = ", put back from a copy (if all members were, start each of them with --new-cluster)"


class StateIntegrity(Enum):
    """What a node knows of its own memory."""

    UNVERIFIED = "not enough members have said what they remember"
    INTACT = "nobody remembers more"
    LOST = "it lost some of it"


class HistoryQuality(IntEnum):
    """How well a member remembers another one."""

    UNRELIABLE = 0
    """Its own folder was copied or moved since it ran last; or it does not say, as older versions don't."""
    EXACT = 1
    LOWER_BOUND = 2
    """It has started anew since it heard that one, and what was heard last was not written down: there may be more."""


class StartupCheck:
    """Compares what others remember of this node with what it began with. Pure."""

    def __init__(
        self,
        own_id: int,
        members: Callable[[], Iterable[int]],
        name_of: Callable[[int], str],
        *,
        incarnation: str,
        initial_sequence: int,
        replica_sets: Callable[[], Iterable[Collection[int]]] | None = None,
    ) -> None:
        """members: all slots. began_with: the commit sequence of this folder when it was opened.

        sets: for a folder that was copied or moved since its node ran last, the replica sets that it is in. Of a write
        that it forgot only the others of one majority may have heard; so one of every such majority has to answer.
        """
        self._own_id = own_id
        self._members = members
        self._name_of = name_of
        self._incarnation = incarnation
        self._initial_sequence = initial_sequence
        self._replica_sets = replica_sets
        self._replied: set[int] = set()
        self._history_qualities: dict[int, int] = {}
        self._is_recovered = False
        self.integrity = StateIntegrity.UNVERIFIED
        self.reason = ""
        """Why the memory is known to be incomplete."""

    def record_reply(
        self,
        node_id: int,
        remembered: RememberedState | None,
        flags: HealthFlag = NO_FLAGS,
        *,
        is_history_durable: bool = True,
        history_quality: int = HistoryQuality.UNRELIABLE,
    ) -> StateIntegrity:
        """A member has told what it remembers; None is an answer. Gives where that leaves this node.

        bars: what stood against that member as it said so. One that lost its own memory has none of this node either.
        One that is unverified may have gone back in time, and what it remembers with it: that it remembers more counts
        once it is known to be whole, and until then it has not answered. (Else an old folder would send a member that
        has long recovered into recovery once more, and the two would wait for each other for ever.)

        is_noted: whether that member has this one on its disk. One that has not may forget that it was asked, and say
        "nothing" to the next folder, too; so it has not answered. That it remembers more counts all the same.
        """
        if flags & HealthFlag.RECOVERING:
            if self._is_only_survivor(node_id):
                self._replied.add(node_id)
            return self.evaluate()
        reason = self._loss_reason(node_id, remembered)
        if reason is not None and flags & HealthFlag.UNVERIFIED:
            return self.evaluate()
        if reason is not None:
            self.mark_lost(reason)
        if is_history_durable:
            self._replied.add(node_id)
            self._history_qualities[node_id] = history_quality
        return self.evaluate()

    def _is_only_survivor(self, recovering: int) -> bool:
        """Of two members: nobody else could remember this one, and the other can recover from nobody else. Not where
        this folder is new or a copy, for then both have lost something."""
        return set(self._members()) == {self._own_id, recovering} and self._initial_sequence > 0 and not self.is_copied

    def evaluate(self) -> StateIntegrity:
        """Where this node stands by now."""
        if self.integrity is StateIntegrity.UNVERIFIED and self._is_quorum(self._replied):
            self.integrity = StateIntegrity.INTACT
            self._distrust_unconfirmed_copy()
        return self.integrity

    def _distrust_unconfirmed_copy(self) -> None:
        """A copied folder is older, for all that is known, where those who could tell have forgotten how far it was.

        It is taken to be whole all the same where the others are too few to do without it, or were copied themselves.
        """
        lower_bounds = [
            node_id for node_id, quality in self._history_qualities.items() if quality == HistoryQuality.LOWER_BOUND
        ]
        reliable = {
            node_id for node_id, quality in self._history_qualities.items() if quality != HistoryQuality.UNRELIABLE
        }
        if (
            self.is_copied
            and lower_bounds
            and len(reliable) >= majority(len(set(self._members())))
            and self._is_quorum(reliable)
        ):
            self.mark_lost(
                "its folder was copied or moved since it ran last, and may be an older state of itself: "
                f"{self._name_of(lower_bounds[0])} has started anew since then, and does not know how far it was"
            )

    @property
    def is_copied(self) -> bool:
        """Whether the folder was copied or moved since its node ran last."""
        return self._replica_sets is not None

    def _is_quorum(self, replied: Collection[int]) -> bool:
        members = set(self._members())
        others = set(replied) - {self._own_id}
        if len(others & members) + 1 < majority(len(members)):
            return False
        sets = [set(node_ids) for node_ids in self._replica_sets()] if self._replica_sets is not None else []
        return all(
            len(others & node_ids) > len(node_ids) - majority(len(node_ids)) for node_ids in sets if len(node_ids) > 1
        )

    def mark_lost(self, reason: str) -> None:
        """It is known, for this reason, that the memory is not whole."""
        if self.integrity is not StateIntegrity.LOST:
            self.integrity = StateIntegrity.LOST
            self.reason = reason

    def mark_recovered(self) -> None:
        """All is learned anew: what was remembered of earlier times says nothing any more."""
        self.integrity = StateIntegrity.INTACT
        self.reason = ""
        self._is_recovered = True

    @property
    def waiting_message(self) -> str:
        """For whose answer an unverified node waits, in words."""
        members = sorted(self._members())
        silent = [self._name_of(node_id) for node_id in members if node_id not in self._replied | {self._own_id}]
        if self._replica_sets is not None:
            return (
                "this node's folder was copied or moved since it ran last, and may be older than what it has promised; "
                "until the others have told what they remember of it, it takes part in nothing. "
                f"Not heard yet: {', '.join(silent)}"
            )
        return (
            "this node has just started and asks the others what they remember of it; until a majority "
            f"({majority(len(members))} of {len(members)}, itself included) has answered it takes part in nothing. "
            f"Not heard yet: {', '.join(silent)}"
        )

    def _loss_reason(self, node_id: int, remembered: RememberedState | None) -> str | None:
        if remembered is None:
            return None
        name = self._name_of(node_id)
        if remembered.is_superseded:
            return f"another process works as this member, as {name} has heard: on a copy of this folder, perhaps"
        if self._is_recovered:
            return None
        if remembered.was_recovering:
            return (
                f"{name} remembers that this member was recovering before this run, and did not hear that it finished; "
                "what it voted for meanwhile may be in another folder"
            )
        if remembered.incarnation != self._incarnation:
            return f"{name} remembers this member with another folder, {remembered.incarnation}; this one is new to it"
        if remembered.commit_sequence > self._initial_sequence:
            advice = "" if self._replica_sets is None else _NEW_CLUSTER_ADVICE
            return (
                f"{name} remembers {remembered.commit_sequence} transactions of this folder, and it began with "
                f"{self._initial_sequence}: it is an older state of itself{advice}"
            )
        return None
