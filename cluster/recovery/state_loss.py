"""Recollection: a node's knowledge of whether its memory is whole, its peers', and the way back when it is not.

It joins the parts: what is remembered of others (membership/peer_memory.py), whether they remember more of this node
than it does (verification.py), learning all anew (recovery.py), or single keys (quarantine.py), looking for what has
rotted, and answering others that recover (Witness).

What is remembered of a peer is worth only what is on disk: a member that is killed forgets the rest, and would tell the
peer's next folder that it remembers nothing. So whose folder a peer has is written down the moment it is heard, and

    a question is not answered before     it is on disk who asked. So each of those by whose word a folder is whole
                                          will tell any other folder of that member about it, killed meanwhile or not.
                                          If it was killed before that, its word did not count, and is asked for anew;
                                          and what was written down for nobody's use only costs a recovery
    a recovery does not end before        the peers by whose promises it recovers have been heard, and are on disk:
                                          whoever forgot its peers does not tell them "nothing" as one that is whole
    a peer that recovers                  is on disk as such before this node promises anything to it: facts and
                                          promises reach the disk in the order in which they were put

What is left is a member of which those that alone can be asked have never heard: its first folder is lost, and they
were cut off from it from the first moment on; or, among five, it was away while they lost theirs one after the other.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterable
from functools import partial

import structlog

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.membership.health import HealthFlag
from kvstore.cluster.membership.peer_history import PEERS, PeerHistory
from kvstore.cluster.membership.topology import Topology
from kvstore.cluster.protocol.heartbeat_messages import Heartbeat, HeartbeatReply, RememberedState
from kvstore.cluster.recovery.partition_recovery import Recovery, Witness
from kvstore.cluster.recovery.quarantine import Quarantine, Scrubbing
from kvstore.cluster.recovery.rounds import Rounds
from kvstore.cluster.recovery.startup_check import PLACE, RECOVERY, UNVERIFIED_FROM, Recall, Standing, Verification

LOOK_S = 1.0
"""How often it is looked whether others have grown, or started anew on their folder, so that it has to go to disk."""
_BOOT_BITS = 63
log = structlog.get_logger()


class Recollection:
    """One node's. The node is barred as unverified from here on."""

    def __init__(
        self,
        parts: NodeServices,
        *,
        place: str,
        clock_offset_max_s: float,
        scrub_period_s: float,
        on_changed: Callable[[], None],
        on_lost: Callable[[], None],
    ) -> None:
        """on_changed is called when others should hear at once what stands against this node now; on_lost when
        it turns out to have lost its memory."""
        engine = parts.engine
        commits = parts.commits
        topology = parts.topology
        self._context = parts.context
        self._engine = engine
        self._commits = commits
        self._fitness = parts.health
        self._tasks = parts.tasks
        self._on_changed = on_changed
        self._on_lost = on_lost
        self.boot = self._new_boot()
        self._is_noting = False
        self.peers = PeerHistory(engine.metadata.get(PEERS))
        self._noted = set(self.peers.node_ids)  # those of whom something is on disk
        began_with = engine.commit_sequence
        if noted := engine.metadata.get(UNVERIFIED_FROM):
            began_with = min(began_with, int(noted))
        commits.set_metadata(UNVERIFIED_FROM, str(began_with).encode())
        self._unverified_from: int | None = began_with
        """Until the disk knows that this run is verified, or it recovers."""
        self.verification = Verification(
            parts.node_id,
            lambda: {*topology().voters, parts.node_id},
            lambda node_id: topology().name_of(node_id),
            incarnation=engine.incarnation,
            began_with=began_with,
            sets=self._sets_if_copied(engine.metadata.get(PLACE, b""), place, topology, parts.node_id),
        )
        self._place = place.encode()
        if unfinished := engine.metadata.get(RECOVERY):
            self.verification.lose(unfinished.decode())
        elif engine.log_truncation_reason is not None:
            self.verification.lose(engine.log_truncation_reason)
            commits.set_metadata(RECOVERY, engine.log_truncation_reason.encode())
        self.rounds = Rounds(parts, clock_offset_max_s)
        if self.verification.is_copied:
            self.rounds.step_aside()
        self.witness = Witness(parts)
        self.recovery = Recovery(parts, self.rounds, self._recovered)
        self.quarantine = Quarantine(parts, self.rounds, self.recovery, self.lose)
        self.scrubbing = Scrubbing(engine, parts.context.clock, scrub_period_s, self.quarantine.found)
        self._fitness.set_flag(HealthFlag.UNVERIFIED, self.verification.question)

    @staticmethod
    def _sets_if_copied(
        noted: bytes, place: str, topology: Callable[[], Topology], own_id: int
    ) -> Callable[[], Iterable[Collection[int]]] | None:
        if not noted or not place or noted.split()[0] == place.encode():
            return None
        return lambda: [
            one for sets in (*topology().replica_sets, [topology().voters]) for one in sets if own_id in one
        ]

    def start(self) -> None:
        """Begins to look after the node's memory, and its peers'."""
        self._tasks.spawn(self._run(), "remember the peers")
        self._tasks.spawn(self.quarantine.run(), "recover damaged keys")
        self._tasks.spawn(self.scrubbing.run(), "scrub")
        if self.verification.standing is Standing.LOST:
            self._begin_recovery()
        else:
            self._stand(self.verification.look())

    # -- what is said and heard --------------------------------------------------------------------------------

    def beaten_by(self, beat: Heartbeat) -> RememberedState | None:
        """A peer has beaten; what it is to be told that was remembered of it before this run of its process."""
        told = self.peers.history_for(beat.node_id, beat.boot_id)
        bars = HealthFlag(beat.health_flags)
        if bars & HealthFlag.RECOVERING:
            self.peers.note_recovering(beat.node_id, beat.boot_id)
        elif bars & HealthFlag.UNVERIFIED:
            self.peers.note_query(beat.node_id, beat.incarnation, beat.boot_id)
        else:
            self.peers.note_full_member(beat.node_id, beat.incarnation, beat.boot_id, beat.commit_sequence)
        if self.peers.must_persist(beat.node_id):
            self._note_peers()
        return told

    def recall(self, beat: Heartbeat) -> Recall:
        """How well it remembers who beats."""
        if self.verification.is_copied:
            return Recall.FAINT
        return Recall.AT_LEAST if self.peers.may_be_outdated(beat.node_id, beat.boot_id) else Recall.EXACT

    def has_noted(self, node_id: int) -> bool:
        """Whether it would be noticed, if this node were killed now, that the peer comes back on another folder."""
        return node_id in self._noted

    def answered(self, node_id: int, alive: HeartbeatReply, sent_s: float, boot: int) -> None:
        """A peer has answered the beat that was sent at that moment of the monotonic clock, and as that run.

        What it remembers besides a run that has ended in a recovery says nothing of this one: such a beat may have been
        overtaken, and its answer then says that another run came after it, which is this one.
        """
        self.rounds.heard(node_id, alive.ballot)
        if boot != self.boot:
            return
        if node_id in self._noted:
            self.recovery.heard(node_id, alive.ballot, sent_s)
        bars = HealthFlag(alive.health_flags)
        self._stand(
            self.verification.answered(
                node_id, alive.remembered, bars, is_noted=alive.is_history_durable, recall=alive.history_quality
            )
        )

    def mark(self) -> tuple[int, int]:
        """What each frame of replies says of this node: its boot, and how far it has committed."""
        return self.boot, self.sequence

    @property
    def sequence(self) -> int:
        """How far others are told that it has committed: never beyond what its next run would begin with."""
        return self._engine.commit_sequence if self._unverified_from is None else self._unverified_from

    # -- where it stands ---------------------------------------------------------------------------------------

    def lose(self, reason: str) -> None:
        """It is known that something was lost, and not of which keys."""
        self.verification.lose(reason)
        self._begin_recovery()

    def entered(self, has_other_sets: bool) -> None:
        """The topology is another one. has_other_sets: so are the replica sets that this node is in."""
        if has_other_sets and self._fitness.flags & HealthFlag.RECOVERING:
            self.recovery.begin(self.verification.reason)
        self._stand(self.verification.look())

    def _stand(self, standing: Standing) -> None:
        is_unverified = bool(self._fitness.flags & HealthFlag.UNVERIFIED)
        if standing is Standing.LOST:
            if not self._fitness.flags & HealthFlag.RECOVERING:
                self._begin_recovery()
        elif is_unverified and standing is Standing.WHOLE:
            # On disk first, before all that it votes for: see `sequence`. On a full disk that may take for ever,
            # nothing is committed meanwhile, and reading is to go on.
            if not self._is_noting:
                self._is_noting = True
                self._note_place()
                self._commits.on_durable(self._commits.set_metadata(UNVERIFIED_FROM, b""), self._verified)
            elif self._commits.blocked_by:
                self._take_part()
        elif is_unverified and standing is Standing.UNVERIFIED:
            self._fitness.set_flag(HealthFlag.UNVERIFIED, self.verification.question)

    def _verified(self) -> None:
        self._unverified_from = None
        self._take_part()

    def _take_part(self) -> None:
        if self.verification.standing is Standing.WHOLE and self._fitness.flags & HealthFlag.UNVERIFIED:
            self._fitness.clear_flag(HealthFlag.UNVERIFIED)
            self._on_changed()

    def _begin_recovery(self) -> None:
        self._unverified_from = None
        self._on_lost()
        self.rounds.pass_own()
        # What it remembers of the others is as old as the rest: it must not be held against them once it is whole.
        self.peers.clear()
        self._noted = set()  # another one: what is on its way to disk counts no more
        self._note_peers()
        self.recovery.begin(self.verification.reason)
        self._fitness.clear_flag(HealthFlag.UNVERIFIED)
        self._on_changed()

    def _recovered(self) -> None:
        """All is learned anew: as far as others are concerned, this is another run."""
        self.boot = self._new_boot()
        self._note_place()
        self.verification.recovered()
        self._on_changed()

    def _note_place(self) -> None:
        """All that this folder has forgotten, if it is a copy, is known now."""
        places = self._engine.metadata.get(PLACE, b"").split()
        if self._place and places[:1] != [self._place]:
            self._commits.set_metadata(PLACE, b" ".join([self._place, *places[:1]]))

    def _new_boot(self) -> int:
        return self._context.random.getrandbits(_BOOT_BITS) or 1

    async def _run(self) -> None:
        while True:
            await asyncio.sleep(LOOK_S)
            if self.peers.should_persist(lambda node_id: not self._context.transport.is_alive(node_id)):
                self._note_peers()

    def _note_peers(self) -> None:
        node_ids = self.peers.node_ids
        self._commits.on_durable(
            self._commits.set_metadata(PEERS, self.peers.pack()), partial(self._noted.update, node_ids)
        )
