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
from kvstore.cluster.recovery.partition_recovery import PartitionRecovery
from kvstore.cluster.recovery.quarantine import Quarantine
from kvstore.cluster.recovery.rounds import RecoveryRounds
from kvstore.cluster.recovery.scrubber import Scrubber
from kvstore.cluster.recovery.source import RecoverySource
from kvstore.cluster.recovery.startup_check import (
    DIRECTORY_IDENTITY,
    RECOVERY,
    UNVERIFIED_FROM,
    HistoryQuality,
    StartupCheck,
    StateIntegrity,
)

PERSIST_CHECK_S = 1.0
"""How often it is looked whether others have grown, or started anew on their folder, so that it has to go to disk."""
_BOOT_BITS = 63
log = structlog.get_logger()


class StateLossDetector:
    """One node's. The node is barred as unverified from here on."""

    def __init__(
        self,
        services: NodeServices,
        *,
        directory_identity: str,
        clock_offset_max_s: float,
        scrub_period_s: float,
        on_changed: Callable[[], None],
        on_lost: Callable[[], None],
    ) -> None:
        """on_changed is called when others should hear at once what stands against this node now; on_lost when
        it turns out to have lost its memory."""
        engine = services.engine
        commits = services.commits
        topology = services.topology
        self._context = services.context
        self._engine = engine
        self._commits = commits
        self._health = services.health
        self._tasks = services.tasks
        self._on_changed = on_changed
        self._on_lost = on_lost
        self.boot_id = self._new_boot_id()
        self._is_storing_verified = False
        self.peers = PeerHistory(engine.metadata.get(PEERS))
        self._durable_peers = set(self.peers.node_ids)  # those of whom something is on disk
        initial_sequence = engine.commit_sequence
        if stored := engine.metadata.get(UNVERIFIED_FROM):
            initial_sequence = min(initial_sequence, int(stored))
        commits.set_metadata(UNVERIFIED_FROM, str(initial_sequence).encode())
        self._unverified_from: int | None = initial_sequence
        """Until the disk knows that this run is verified, or it recovers."""
        self.startup_check = StartupCheck(
            services.node_id,
            lambda: {*topology().voters, services.node_id},
            lambda node_id: topology().name_of(node_id),
            incarnation=engine.incarnation,
            initial_sequence=initial_sequence,
            replica_sets=self._replica_sets_if_copied(
                engine.metadata.get(DIRECTORY_IDENTITY, b""), directory_identity, topology, services.node_id
            ),
        )
        self._directory_identity = directory_identity.encode()
        if unfinished := engine.metadata.get(RECOVERY):
            self.startup_check.mark_lost(unfinished.decode())
        elif engine.log_truncation_reason is not None:
            self.startup_check.mark_lost(engine.log_truncation_reason)
            commits.set_metadata(RECOVERY, engine.log_truncation_reason.encode())
        self.rounds = RecoveryRounds(services, clock_offset_max_s)
        if self.startup_check.is_copied:
            self.rounds.randomize_ballots()
        self.source = RecoverySource(services)
        self.recovery = PartitionRecovery(services, self.rounds, self._on_recovered)
        self.quarantine = Quarantine(services, self.rounds, self.recovery, self.report_loss)
        self.scrubber = Scrubber(engine, services.context.clock, scrub_period_s, self.quarantine.handle_corrupt_rows)
        self._health.set_flag(HealthFlag.UNVERIFIED, self.startup_check.waiting_message)

    @staticmethod
    def _replica_sets_if_copied(
        stored: bytes, directory_identity: str, topology: Callable[[], Topology], own_id: int
    ) -> Callable[[], Iterable[Collection[int]]] | None:
        if not stored or not directory_identity or stored.split()[0] == directory_identity.encode():
            return None
        return lambda: [
            replicas
            for sets in (*topology().replica_sets, [topology().voters])
            for replicas in sets
            if own_id in replicas
        ]

    def start(self) -> None:
        """Begins to look after the node's memory, and its peers'."""
        self._tasks.spawn(self._persist_peers_periodically(), "remember the peers")
        self._tasks.spawn(self.quarantine.run(), "recover damaged keys")
        self._tasks.spawn(self.scrubber.run(), "scrub")
        if self.startup_check.integrity is StateIntegrity.LOST:
            self._begin_recovery()
        else:
            self._apply_integrity(self.startup_check.evaluate())

    # -- what is said and heard --------------------------------------------------------------------------------

    def on_heartbeat(self, heartbeat: Heartbeat) -> RememberedState | None:
        """A peer has beaten; what it is to be told that was remembered of it before this run of its process."""
        history = self.peers.history_for(heartbeat.node_id, heartbeat.boot_id)
        flags = HealthFlag(heartbeat.health_flags)
        if flags & HealthFlag.RECOVERING:
            self.peers.note_recovering(heartbeat.node_id, heartbeat.boot_id)
        elif flags & HealthFlag.UNVERIFIED:
            self.peers.note_query(heartbeat.node_id, heartbeat.incarnation, heartbeat.boot_id)
        else:
            self.peers.note_full_member(
                heartbeat.node_id, heartbeat.incarnation, heartbeat.boot_id, heartbeat.commit_sequence
            )
        if self.peers.must_persist(heartbeat.node_id):
            self._store_peers()
        return history

    def history_quality(self, heartbeat: Heartbeat) -> HistoryQuality:
        """How well it remembers who beats."""
        if self.startup_check.is_copied:
            return HistoryQuality.UNRELIABLE
        return (
            HistoryQuality.LOWER_BOUND
            if self.peers.may_be_outdated(heartbeat.node_id, heartbeat.boot_id)
            else HistoryQuality.EXACT
        )

    def is_history_durable(self, node_id: int) -> bool:
        """Whether it would be noticed, if this node were killed now, that the peer comes back on another folder."""
        return node_id in self._durable_peers

    def on_heartbeat_reply(self, node_id: int, reply: HeartbeatReply, sent_s: float, boot_id: int) -> None:
        """A peer has answered the beat that was sent at that moment of the monotonic clock, and as that run.

        What it remembers besides a run that has ended in a recovery says nothing of this one: such a beat may have been
        overtaken, and its answer then says that another run came after it, which is this one.
        """
        self.rounds.note_peer_ballot(node_id, reply.ballot)
        if boot_id != self.boot_id:
            return
        if node_id in self._durable_peers:
            self.recovery.note_peer_ballot(node_id, reply.ballot, sent_s)
        flags = HealthFlag(reply.health_flags)
        self._apply_integrity(
            self.startup_check.record_reply(
                node_id,
                reply.remembered,
                flags,
                is_history_durable=reply.is_history_durable,
                history_quality=reply.history_quality,
            )
        )

    def commit_position(self) -> tuple[int, int]:
        """What each frame of replies says of this node: its boot, and how far it has committed."""
        return self.boot_id, self.reported_sequence

    @property
    def reported_sequence(self) -> int:
        """How far others are told that it has committed: never beyond what its next run would begin with."""
        return self._engine.commit_sequence if self._unverified_from is None else self._unverified_from

    # -- where it stands ---------------------------------------------------------------------------------------

    def report_loss(self, reason: str) -> None:
        """It is known that something was lost, and not of which keys."""
        self.startup_check.mark_lost(reason)
        self._begin_recovery()

    def on_new_topology(self, replica_sets_changed: bool) -> None:
        """The topology is another one. has_other_sets: so are the replica sets that this node is in."""
        if replica_sets_changed and self._health.flags & HealthFlag.RECOVERING:
            self.recovery.begin(self.startup_check.reason)
        self._apply_integrity(self.startup_check.evaluate())

    def _apply_integrity(self, integrity: StateIntegrity) -> None:
        is_unverified = bool(self._health.flags & HealthFlag.UNVERIFIED)
        if integrity is StateIntegrity.LOST:
            if not self._health.flags & HealthFlag.RECOVERING:
                self._begin_recovery()
        elif is_unverified and integrity is StateIntegrity.INTACT:
            # On disk first, before all that it votes for: see `sequence`. On a full disk that may take for ever,
            # nothing is committed meanwhile, and reading is to go on.
            if not self._is_storing_verified:
                self._is_storing_verified = True
                self._store_directory_identity()
                self._commits.on_durable(self._commits.set_metadata(UNVERIFIED_FROM, b""), self._on_verified)
            elif self._commits.blocked_by:
                self._start_serving()
        elif is_unverified and integrity is StateIntegrity.UNVERIFIED:
            self._health.set_flag(HealthFlag.UNVERIFIED, self.startup_check.waiting_message)

    def _on_verified(self) -> None:
        self._unverified_from = None
        self._start_serving()

    def _start_serving(self) -> None:
        if self.startup_check.integrity is StateIntegrity.INTACT and self._health.flags & HealthFlag.UNVERIFIED:
            self._health.clear_flag(HealthFlag.UNVERIFIED)
            self._on_changed()

    def _begin_recovery(self) -> None:
        self._unverified_from = None
        self._on_lost()
        self.rounds.skip_forgotten_ballots()
        # What it remembers of the others is as old as the rest: it must not be held against them once it is whole.
        self.peers.clear()
        self._durable_peers = set()  # another one: what is on its way to disk counts no more
        self._store_peers()
        self.recovery.begin(self.startup_check.reason)
        self._health.clear_flag(HealthFlag.UNVERIFIED)
        self._on_changed()

    def _on_recovered(self) -> None:
        """All is learned anew: as far as others are concerned, this is another run."""
        self.boot_id = self._new_boot_id()
        self._store_directory_identity()
        self.startup_check.mark_recovered()
        self._on_changed()

    def _store_directory_identity(self) -> None:
        """All that this folder has forgotten, if it is a copy, is known now."""
        identities = self._engine.metadata.get(DIRECTORY_IDENTITY, b"").split()
        if self._directory_identity and identities[:1] != [self._directory_identity]:
            self._commits.set_metadata(DIRECTORY_IDENTITY, b" ".join([self._directory_identity, *identities[:1]]))

    def _new_boot_id(self) -> int:
        return self._context.random.getrandbits(_BOOT_BITS) or 1

    async def _persist_peers_periodically(self) -> None:
        while True:
            await asyncio.sleep(PERSIST_CHECK_S)
            if self.peers.should_persist(lambda node_id: not self._context.transport.is_alive(node_id)):
                self._store_peers()

    def _store_peers(self) -> None:
        node_ids = self.peers.node_ids
        self._commits.on_durable(
            self._commits.set_metadata(PEERS, self.peers.pack()), partial(self._durable_peers.update, node_ids)
        )
