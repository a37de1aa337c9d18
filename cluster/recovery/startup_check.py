"""The startup check, which keeps a node out of service until its peers confirm that it has lost no state.

An acceptor that forgets what it promised or accepted lets two majorities decide different values. A node cannot tell on
its own whether its data directory is empty, belongs elsewhere or is out of date, so it asks its peers. The node is
unverified until a majority of the members, itself included, have reported what they remember of it. If any peer has
seen a later state, at startup or afterwards, the node starts a recovery (partition_recovery.py).

New data directories remember nothing, so a majority of them would verify each other. The check is therefore held back
until every listed member has answered that it has no cluster (membership/founding.py).

A node also recovers if its write-ahead log has lost commits, if an earlier recovery did not finish, if another process
has started as the same member, if its rows do not match its hash trees, or if a row is corrupt and its key cannot be
determined.
"""

from collections.abc import Callable, Collection, Mapping
from enum import Enum, IntEnum
from itertools import chain

from kvstore.cluster.membership.health import HealthFlag
from kvstore.cluster.membership.topology import Topology, intersects_every_majority
from kvstore.cluster.model.consistency import majority
from kvstore.cluster.protocol.messages.heartbeats import Heartbeat, HeartbeatReply, RememberedState

_NEW_CLUSTER_ADVICE = ", restored from a copy (if all members were restored, start each of them with --new-cluster)"


class StateIntegrity(Enum):
    """Whether a node's stored state is known to be intact, is known to be incomplete, or has not been verified yet."""

    UNVERIFIED = "too few members have reported what they remember of this node"
    INTACT = "no member has seen a later state of this node"
    LOST = "this node has lost state"


class CountQuality(IntEnum):
    """How reliably a peer remembers the number of disk commits that another member has made.

    A member detects that its data directory is out of date by comparing its own number with the remembered one.
    """

    UNRELIABLE = 0
    """The peer's memory cannot be trusted, because its own data directory may be out of date."""
    EXACT = 1
    """The peer remembers the latest count of disk commits that the member reported to it."""
    LOWER_BOUND = 2
    """The peer has restarted since it last heard from the member, so the commit count it remembers may be too low."""


def is_from_new_directory(message: Heartbeat | HeartbeatReply) -> bool:
    """Return True if the sender's data directory has yet to pass its first startup check."""
    return message.commit_sequence == 0 and bool(message.health_flags & HealthFlag.UNVERIFIED)


class StartupCheck:
    """Detects state loss by comparing the state that this node started with to what its peers have seen.

    The class does no I/O. StateLossDetector passes it the peers' replies.
    """

    def __init__(
        self,
        own_id: int,
        topology: Callable[[], Topology],
        *,
        incarnation: str,
        initial_sequence: int,
        is_copied: bool,
        log_doubt: str = "",
        peer_sequences: Mapping[int, int] | None = None,
    ) -> None:
        """Start the check for lost state. The node counts as unverified until enough peers have replied.

        Args:
            own_id: The id of this node.
            topology: Returns the current topology.
            incarnation: The random id that the data directory got when it was created.
            initial_sequence: The number of disk commits in the data directory when it was opened.
            is_copied: True if the data directory was copied or moved since the last run. A lost write may be known only
                to the other nodes of one majority, so a node from every such majority must then reply.
            log_doubt: The reason why the write-ahead log may have lost commits, if any. The same nodes must then reply.
            peer_sequences: The number of disk commits that the data directory remembers of each peer.
        """
        self._own_id = own_id
        self._topology = topology
        self._incarnation = incarnation
        self._initial_sequence = initial_sequence
        self.is_copied = is_copied
        self.log_doubt = log_doubt
        self._peer_sequences = peer_sequences or {}
        self._reverted: set[int] = set()
        """The peers that have reported fewer commits than the data directory remembers of them."""
        self._sources: set[int] = set()
        """The peers that have replied, and that are neither recovering nor possibly out of date."""
        self._recovering: set[int] = set()
        self._replied: set[int] = set()
        self._count_qualities: dict[int, int] = {}
        self._is_recovered = False
        self._new_peers: set[int] = set()
        self._has_met_cluster = False
        self.is_new = initial_sequence == 0
        """True until the data directory has passed its first startup check or finished a recovery."""
        self.has_verified_peer = False
        """True once a peer that has passed its own check has replied, which shows that the cluster was founded."""
        self.hold_reason: Callable[[], str | None] = lambda: None
        """Returns why the node must not pass the check although enough peers may have replied, or None."""
        self.integrity = StateIntegrity.UNVERIFIED
        self.reason = ""
        """The message that says how this node is known to have lost state. It is empty if no loss is known."""

    def record_reply(self, node_id: int, reply: HeartbeatReply) -> StateIntegrity:
        """Record what a peer remembers of this node, and return whether this node's state is intact.

        A recovering peer has lost its memory of this node too, so its reply normally does not count. An unverified peer
        may be out of date itself, so its report of a loss counts only once that peer is verified. Otherwise an old data
        directory could send a long-recovered member into recovery again, and the two would wait for each other forever.

        A peer that has not stored its record of this node could forget this run, and report nothing to the next data
        directory too. Its reply does not count towards the majority, but a loss that it reports still counts.

        This node starts no precautionary recovery from a peer that has fewer commits than it remembers. It may be the
        only one that knows of that peer's loss, and has the lost writes. A recovery would discard both.
        """
        (self._new_peers.add if is_from_new_directory(reply) else self._new_peers.discard)(node_id)
        self._has_met_cluster |= not is_from_new_directory(reply)
        if reply.health_flags & HealthFlag.RECOVERING:
            self._sources.discard(node_id)
            self._recovering.add(node_id)
            if self._is_only_survivor(node_id):
                self._replied.add(node_id)
            return self.evaluate()
        self._recovering.discard(node_id)
        if 0 < reply.commit_sequence < self._peer_sequences.get(node_id, 0):
            self._reverted.add(node_id)
        reason = self._loss_reason(node_id, reply.remembered)
        if reason is not None and reply.health_flags & HealthFlag.UNVERIFIED:
            return self.evaluate()
        if reason is not None:
            self.mark_lost(reason)
        if reply.is_remembered_on_disk:
            self._replied.add(node_id)
            self.has_verified_peer |= not reply.health_flags & HealthFlag.UNVERIFIED
        if reply.is_remembered_on_disk and node_id not in self._reverted:
            self._count_qualities[node_id] = reply.count_quality
            if reply.count_quality != CountQuality.UNRELIABLE or not reply.health_flags & HealthFlag.UNVERIFIED:
                self._sources.add(node_id)
        return self.evaluate()

    @property
    def replied_names(self) -> set[str]:
        """Return the names of the peers whose replies count."""
        return set(map(self._topology().name_of, self._replied))

    @property
    def is_among_new_directories(self) -> bool:
        """Return True if this node and all peers that have replied have yet to pass their first startup check."""
        return self.is_new and self.integrity is StateIntegrity.UNVERIFIED and not self._has_met_cluster

    def may_confirm(self, heartbeat: Heartbeat) -> bool:
        """Return False if this node's reply must not count for the sender, because the two would found a cluster."""
        return not is_from_new_directory(heartbeat) or self.hold_reason() is None

    def _is_only_survivor(self, recovering: int) -> bool:
        """Return True if this node may trust its own state because its only peer is recovering.

        In a two-member cluster, no other node can verify this one, and the peer has no other node to recover from. The
        exception does not apply to a new or copied data directory, because then both nodes have lost state.
        """
        return self._members() == {self._own_id, recovering} and self.is_own_directory

    @property
    def is_own_directory(self) -> bool:
        """Return True if the data directory is neither new nor a copy."""
        return self._initial_sequence > 0 and not self.is_copied

    @property
    def is_in_doubt(self) -> bool:
        """Return True if the data directory may be out of date for a reason that this node knows by itself."""
        return self.is_copied or bool(self.log_doubt)

    def evaluate(self) -> StateIntegrity:
        """Finish the check if enough peers have replied, and return the integrity of this node's state."""
        if self.integrity is not StateIntegrity.LOST and self.hold_reason() is not None:
            self.integrity = StateIntegrity.UNVERIFIED
            if self._recovering and self._members() <= {self._own_id, *self._recovering, *self._new_peers}:
                # No member can ever verify this one, and a forced recovery needs it to count as lost.
                self.mark_lost("the data directory is new, and all other members have lost state or are new too")
            return self.integrity
        if self.integrity is not StateIntegrity.UNVERIFIED or not self._is_quorum(self._replied):
            return self.integrity
        # No peer knows of this node's very last commits, so only a recovery removes a doubt about its log. If the peers
        # that it needs cannot serve one, as after a power cut of all nodes, they would wait for each other forever.
        # With one replica, a recovery could only wait for the operator, whom a power cut must not need.
        if self.log_doubt and self._topology().n > 1 and self._sources and self._covers_all_writes(self._sources):
            self.mark_lost(self.log_doubt)
        elif not self.log_doubt or self._covers_all_writes(self._replied | self._recovering):
            self.integrity = StateIntegrity.INTACT
            self.is_new = False
            self._distrust_unconfirmed_copy()
        return self.integrity

    def _distrust_unconfirmed_copy(self) -> None:
        """Treat a copied data directory as out of date if a restarted peer cannot confirm that the copy is current.

        The copy is still trusted if the other members are too few to form a majority without this node, or if their
        data directories were copied too.
        """
        qualities = self._count_qualities
        lower_bounds = [node_id for node_id in qualities if qualities[node_id] == CountQuality.LOWER_BOUND]
        reliable = {node_id for node_id in qualities if qualities[node_id] != CountQuality.UNRELIABLE}
        can_recover = len(reliable) >= majority(len(self._members()))
        if self.is_copied and lower_bounds and can_recover and self._is_quorum(reliable):
            self.mark_lost(
                "the data directory was copied or moved since the last run and may be out of date. "
                f"{self._topology().name_of(lower_bounds[0])} has restarted since then and cannot rule that out"
            )

    def _members(self) -> set[int]:
        return {*self._topology().voters, self._own_id}

    def _is_quorum(self, replied: Collection[int]) -> bool:
        members = self._members()
        others = set(replied) - {self._own_id}
        if len(others & members) + 1 < majority(len(members)):
            return False
        return not self.is_copied or self._covers_all_writes(others)

    def _covers_all_writes(self, others: set[int]) -> bool:
        """Return True if these peers include a member of every majority that this node can have been part of."""
        topology = self._topology()
        sets = chain(*topology.replica_sets, [topology.voters])
        shared = (replicas for replicas in sets if self._own_id in replicas and len(replicas) > 1)
        return all(intersects_every_majority(others, replicas) for replicas in shared)

    def mark_lost(self, reason: str) -> None:
        """Record that this node has lost state. If a loss is already known, the earlier reason is kept."""
        if self.integrity is not StateIntegrity.LOST:
            self.integrity = StateIntegrity.LOST
            self.reason = reason

    def mark_recovered(self) -> None:
        """Record that recovery has finished, so that peers' memory of this node's old data no longer signals a loss."""
        self.integrity = StateIntegrity.INTACT
        self.reason = ""
        self._is_recovered = True
        self.is_new = False

    @property
    def waiting_message(self) -> str:
        """Return the message that tells operators which peers must still confirm that this node has lost no state."""
        if (hold_reason := self.hold_reason()) is not None:
            return hold_reason
        members = self._members()
        silent = map(self._topology().name_of, sorted(members - self._replied - {self._own_id}))
        if self.log_doubt and not self.is_copied:
            return (
                f"this node may have lost its latest commits ({self.log_doubt}). It serves no strong requests until "
                f"the other members have replied. Waiting for: {', '.join(silent)}"
            )
        if self.is_copied:
            return (
                "this node's data directory was copied or moved since the last run and may be out of date. "
                "The node serves no requests until the other members have confirmed that it has lost no state. "
                f"Waiting for: {', '.join(silent)}"
            )
        return (
            "this node has just started, and serves no strong requests until a majority of the members "
            f"({majority(len(members))} of {len(members)}, itself included) has confirmed that it has lost no state. "
            f"Waiting for: {', '.join(silent)}"
        )

    def _loss_reason(self, node_id: int, remembered: RememberedState | None) -> str | None:
        """Return why a peer's memory of this node shows that this node has lost state, or None if it shows no loss."""
        if remembered is None:
            return None
        name = self._topology().name_of(node_id)
        if remembered.is_superseded:
            return f"{name} has seen another process running as this member, possibly on a copy of the data directory"
        if self._is_recovered:
            return None
        if remembered.was_recovering:
            return (
                f"{name} saw this member start an earlier recovery but not finish it, "
                "so votes from that time may be in another data directory"
            )
        if remembered.incarnation != self._incarnation:
            return (
                f"the data directory is new or was replaced: {name} knows this member "
                f"with another data directory (id {remembered.incarnation})"
            )
        if remembered.commit_sequence > self._initial_sequence:
            advice = _NEW_CLUSTER_ADVICE if self.is_copied else ""
            return (
                f"{name} has seen {remembered.commit_sequence} commits from this node, but only "
                f"{self._initial_sequence} were on disk at startup, so the data directory is out of date{advice}"
            )
        return None
