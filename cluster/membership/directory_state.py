"""The metadata entries that say whose data directory this is, and whether it may vote.

    UNUSED     -- begin_check     -->  NEW         -- pass_check      -->  VERIFIED
    VERIFIED   -- begin_check     -->  UNVERIFIED  -- pass_check      -->  VERIFIED
    any stage  -- begin_recovery  -->  RECOVERING  -- finish_recovery -->  VERIFIED

Every start calls begin_check, and a node votes only after pass_check or finish_recovery. No other module of the cluster
uses the names of these entries. The names and values are a stored format, which the previous release must be able to
read after a rollback.
"""

from collections.abc import Iterable, Mapping
from enum import Enum

from kvstore.cluster.membership.founding import FoundingCheck
from kvstore.cluster.membership.remembered_peers import keep_only_incarnations
from kvstore.cluster.membership.topology import ChangePhase, Topology, decode_topology, encode_topology
from kvstore.storage.engine import MEMBERS_CHANGED_METADATA, StorageBatch
from kvstore.storage.log_finding import LOG_IN_DOUBT_METADATA, LOG_TRUNCATED_METADATA, LogFinding, LogState

MEMBER = "member"
"""The name of the node that owns the data directory."""
CLUSTER = "cluster"
"""The name of the cluster that the data directory belongs to."""
TOPOLOGY = "topology"
"""The current topology."""
NODE_ID = "slot"
"""The owner's node id. It is stored from the first membership change on, because names can then be reused."""
UNVERIFIED_FROM = "unverified_from"
"""The node's commit count at startup, or empty once its peers have confirmed that it has lost no state.

Without it, an out-of-date node could hide its loss: the commits that it makes while it waits for its peers could raise
its count above the one that the peers have seen.
"""
DIRECTORY_IDENTITY = "place"
"""The data directory's disk and creation time, which no copy shares.

If the directory was ever moved or restored from a copy, the previous identity follows after a space.
"""
RECOVERY = "recovery"
"""The cause of an unfinished recovery, or empty."""
VOTES_LOST = "next_topology_forgotten"
"""Not empty while the member must recover its lost Paxos state for the next topology."""
PEERS = "peers"
"""Each peer's data directory id and commit count, as RememberedPeers packs them."""
INFORMANTS = "informants"
"""The nodes of another cluster that keep this node from serving, as FoundingCheck packs them."""

COVERED_BY_AGREED_TIME = (PEERS,)
"""The entries that the checksum of the agreed time includes (monitors/agreed_time.py)."""
NEW_DIRECTORY_REASON = "the data directory is new, but this node was already a member before"
"""The reason that is logged when an existing member has to recover its data because its data directory is new."""


class DirectoryStage(Enum):
    """How far a data directory had got with its startup check or its recovery at its last commit."""

    UNUSED = "no startup check has begun"
    NEW = "the first startup check has not passed, so the node has never voted"
    UNVERIFIED = "a later startup check has not passed"
    VERIFIED = "the last startup check has passed, or a recovery has finished"
    RECOVERING = "the node has lost state, and must not vote until it has recovered"


class DirectoryState:
    """A snapshot of the committed entries, with one method for each transition. The class does no I/O.

    A transition does not change the snapshot. It returns a batch, which the caller writes in one transaction.
    """

    def __init__(self, metadata: Mapping[str, bytes]) -> None:
        """Load the entries from a node's metadata."""
        self.node_name = metadata[MEMBER].decode() if MEMBER in metadata else None
        self.cluster_name = metadata[CLUSTER].decode() if CLUSTER in metadata else None
        self.node_id = int(metadata[NODE_ID]) if metadata.get(NODE_ID) else None
        self.recovery_reason = metadata.get(RECOVERY, b"").decode()
        self.has_lost_votes = bool(metadata.get(VOTES_LOST))
        self.peers = metadata.get(PEERS)
        self.informants = metadata.get(INFORMANTS, b"")
        self.log = LogFinding.load(metadata)
        self._topology = metadata.get(TOPOLOGY)
        self._unverified_from = metadata.get(UNVERIFIED_FROM)
        self._identities = metadata.get(DIRECTORY_IDENTITY, b"").decode().split()

    @property
    def stage(self) -> DirectoryStage:
        if self.recovery_reason:
            return DirectoryStage.RECOVERING
        if self._unverified_from is None:
            return DirectoryStage.UNUSED
        if self._unverified_from == b"0":
            return DirectoryStage.NEW
        return DirectoryStage.UNVERIFIED if self._unverified_from else DirectoryStage.VERIFIED

    @property
    def loss_reason(self) -> str:
        """Why the node must recover whatever its peers say, or an empty string."""
        return self.recovery_reason or self.log.loss

    @property
    def has_given_way(self) -> bool:
        """True if the node has met a cluster that it can enter only with --join."""
        return bool(FoundingCheck(self.informants).other_cluster)

    def topology(self) -> Topology | None:
        """Decode the stored topology. Return None if the directory belongs to no cluster yet."""
        return None if self._topology is None else decode_topology(self._topology)

    def is_removed_from(self, topology: Topology) -> bool:
        return self.node_id is not None and self.node_id not in topology.by_node_id

    def is_copy(self, identity: str) -> bool:
        """Return True if the directory, which now has this identity, was copied or moved since it was last verified.

        An identity is empty if the file system does not record creation times.
        """
        return bool(identity and self._identities) and self._identities[0] != identity

    def is_original(self, identity: str) -> bool:
        """Return True if the directory is known never to have been copied or moved."""
        return self._identities == [identity]

    def initial_sequence(self, commit_sequence: int) -> int:
        """Return the commit count to report to the peers. It leaves out the commits of runs that were not verified."""
        return min(commit_sequence, int(self._unverified_from)) if self._unverified_from else commit_sequence

    # -- the startup check and recovery ------------------------------------------------------------------------

    def begin_check(self, commit_sequence: int) -> StorageBatch:
        """Begin the startup check. If the log has lost commits, schedule a recovery."""
        is_newly_lost = self.log.state is LogState.LOST and self.stage is not DirectoryStage.RECOVERING
        batch = self.schedule_recovery(self.log.loss) if is_newly_lost else StorageBatch()
        batch.metadata[UNVERIFIED_FROM] = b"%d" % self.initial_sequence(commit_sequence)
        return batch

    def pass_check(self, identity: str) -> StorageBatch:
        """Record that the peers have found no loss. The batch must be durable before any vote is."""
        metadata = self.trust_copy(identity).metadata | {UNVERIFIED_FROM: b""}
        return StorageBatch(metadata=metadata, drop_metadata=self._doubt_entries())

    def schedule_recovery(self, reason: str) -> StorageBatch:
        """Make the next start recover."""
        return StorageBatch(metadata={RECOVERY: reason.encode()})

    def begin_recovery(self, reason: str) -> StorageBatch:
        """Begin a recovery, which replaces any doubt about the log."""
        return StorageBatch(metadata={RECOVERY: reason.encode()}, drop_metadata=self._doubt_entries())

    def finish_recovery(self) -> StorageBatch:
        """Record that all partitions are restored. The batch must be durable before the node votes."""
        return StorageBatch(metadata={RECOVERY: b"", LOG_TRUNCATED_METADATA: b"", UNVERIFIED_FROM: b""})

    def trust_copy(self, identity: str) -> StorageBatch:
        """Store the identity of a directory that is verified or recovered, so that it stops counting as a copy."""
        if not identity or self._identities[:1] == [identity]:
            return StorageBatch()
        return StorageBatch(metadata={DIRECTORY_IDENTITY: " ".join([identity, *self._identities[:1]]).encode()})

    def lose_votes(self) -> StorageBatch:
        return StorageBatch(metadata={VOTES_LOST: b"yes"})

    def recover_votes(self) -> StorageBatch:
        return StorageBatch(metadata={VOTES_LOST: b""})

    def remember_peers(self, packed: bytes) -> tuple[str, bytes]:
        """Return the entry for the remembered peers, which must be written with AgreedTime.store_with()."""
        return PEERS, packed

    def _doubt_entries(self) -> set[str]:
        return {LOG_IN_DOUBT_METADATA} if self.log.doubt else set()

    # -- membership --------------------------------------------------------------------------------------------

    def enter_epoch(self, topology: Topology, node_id: int) -> StorageBatch:
        """Switch to a topology as the member `node_id`."""
        metadata = {TOPOLOGY: encode_topology(topology)}
        if topology.is_changed:
            metadata |= {NODE_ID: b"%d" % node_id, MEMBERS_CHANGED_METADATA: b"yes"}
        return StorageBatch(metadata=metadata)

    def assign(self, node_name: str, cluster_name: str, topology: Topology, node_id: int) -> StorageBatch:
        """Record the directory's owner together with its topology."""
        owner = {MEMBER: node_name.encode(), CLUSTER: cluster_name.encode()}
        return StorageBatch(metadata=owner | self.enter_epoch(topology, node_id).metadata)

    def admit(self, node_name: str, cluster_name: str, topology: Topology) -> StorageBatch:
        """Enter a cluster whose topology lists this node, which belonged to no cluster until now.

        Unless the node is joining right now, it was a member before and has lost its data directory. It may have voted
        under this node id, so it must recover. Unlike a founding member, it cannot rely on its peers to detect the
        loss, because members that joined while it was down have never heard of it.
        """
        node_id, change = topology.by_name[node_name].node_id, topology.change
        batch = self.assign(node_name, cluster_name, topology, node_id)
        batch.metadata |= {PEERS: b"", INFORMANTS: b""}
        if change is not None and change.phase is ChangePhase.ADMITTING and node_id in change.joining:
            batch.metadata |= {RECOVERY: b"", VOTES_LOST: b""}  # A loss under an earlier node id does not matter.
        elif topology.is_changed:
            batch.metadata[RECOVERY] = NEW_DIRECTORY_REASON.encode()
        return batch

    def note_informants(self, packed: bytes) -> StorageBatch:
        """Give way to the nodes of another cluster, or stop doing so if there are none."""
        return StorageBatch(metadata={INFORMANTS: packed})

    def reset(self, dropped: Iterable[str]) -> StorageBatch:
        """Make a directory without records new again, and drop the metadata entries with these names."""
        return StorageBatch(metadata={UNVERIFIED_FROM: b"0"}, drop_metadata=set(dropped) - {UNVERIFIED_FROM})

    def convert_copy(self, cluster_name: str, topology: Topology, recovery_reason: str) -> StorageBatch:
        """Make a copy a member of the new cluster that --new-cluster creates. It recovers first if there is a reason.

        The commit counts of the peers describe the original nodes, so they are discarded. Otherwise copies that were
        taken at different times would suspect each other of data loss and recover again and again. The finding about
        the log is discarded too, because the node may have committed more while its files were being copied.
        """
        metadata = {
            TOPOLOGY: encode_topology(topology),
            CLUSTER: cluster_name.encode(),
            PEERS: keep_only_incarnations(self.peers),
            UNVERIFIED_FROM: b"",
            INFORMANTS: b"",
            RECOVERY: recovery_reason.encode(),
            DIRECTORY_IDENTITY: b"",
            LOG_TRUNCATED_METADATA: b"",
        }
        return StorageBatch(metadata=metadata, drop_metadata={LOG_IN_DOUBT_METADATA})
