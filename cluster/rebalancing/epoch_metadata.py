"""What a folder notes when its node enters an epoch, or a cluster."""

from __future__ import annotations

from kvstore.cluster.membership.peer_history import PEERS
from kvstore.cluster.membership.topology import ChangePhase, Topology, encode_topology
from kvstore.cluster.rebalancing.topology_register import FORGOTTEN
from kvstore.cluster.recovery.startup_check import RECOVERY
from kvstore.storage.engine import MEMBERS_CHANGED_METADATA

TOPOLOGY = "topology"
"""The fact under which the topology is on disk."""
NODE_ID = "slot"
"""The fact that says which member's folder it is, once members have changed: a name may be another's by then."""
NEW_FOLDER = "it has been a member for longer than it has had this folder"


def facts_of(topology: Topology, node_id: int) -> dict[str, bytes]:
    """Of the node in that slot, in that epoch."""
    facts = {TOPOLOGY: encode_topology(topology)}
    return facts | {NODE_ID: b"%d" % node_id, MEMBERS_CHANGED_METADATA: b"yes"} if topology.is_changed else facts


def facts_of_admission(topology: Topology, node_id: int) -> dict[str, bytes]:
    """Of a node that belonged to nothing, and finds itself in that slot.

    Unless it is just being admitted, it may have voted there with another folder. It can't leave that to the others to
    notice, as a first member can: those that joined while it was away have never heard of it.
    """
    move = topology.change
    is_new = move is not None and move.phase is ChangePhase.ADMITTING and node_id in move.joining
    facts = facts_of(topology, node_id) | {PEERS: b""}
    if is_new:  # what it forgot in an earlier slot is of no concern to this one
        return facts | {RECOVERY: b"", FORGOTTEN: b""}
    return facts | {RECOVERY: NEW_FOLDER.encode()} if topology.is_changed else facts
