"""What a folder notes when its node enters an epoch, or a cluster."""

from __future__ import annotations

from kvstore.cluster.membership.peer_history import PEERS
from kvstore.cluster.membership.topology import ChangePhase, Topology, encode_topology
from kvstore.cluster.rebalancing.topology_register import VOTES_LOST
from kvstore.cluster.recovery.startup_check import RECOVERY
from kvstore.storage.engine import MEMBERS_CHANGED_METADATA

TOPOLOGY = "topology"
"""The fact under which the topology is on disk."""
NODE_ID = "slot"
"""The fact that says which member's folder it is, once members have changed: a name may be another's by then."""
NEW_DIRECTORY_REASON = "it has been a member for longer than it has had this folder"


def epoch_metadata(topology: Topology, node_id: int) -> dict[str, bytes]:
    """Of the node in that slot, in that epoch."""
    metadata = {TOPOLOGY: encode_topology(topology)}
    return metadata | {NODE_ID: b"%d" % node_id, MEMBERS_CHANGED_METADATA: b"yes"} if topology.is_changed else metadata


def admission_metadata(topology: Topology, node_id: int) -> dict[str, bytes]:
    """Of a node that belonged to nothing, and finds itself in that slot.

    Unless it is just being admitted, it may have voted there with another folder. It can't leave that to the others to
    notice, as a first member can: those that joined while it was away have never heard of it.
    """
    change = topology.change
    is_new = change is not None and change.phase is ChangePhase.ADMITTING and node_id in change.joining
    metadata = epoch_metadata(topology, node_id) | {PEERS: b""}
    if is_new:  # what it forgot in an earlier slot is of no concern to this one
        return metadata | {RECOVERY: b"", VOTES_LOST: b""}
    return metadata | {RECOVERY: NEW_DIRECTORY_REASON.encode()} if topology.is_changed else metadata
