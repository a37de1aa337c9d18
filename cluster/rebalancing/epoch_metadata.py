"""The metadata that a node stores when it joins a cluster or enters a new epoch."""

from __future__ import annotations

from kvstore.cluster.membership.founding import INFORMANTS
from kvstore.cluster.membership.remembered_peers import PEERS
from kvstore.cluster.membership.topology import ChangePhase, Topology, encode_topology
from kvstore.cluster.rebalancing.topology_register import VOTES_LOST
from kvstore.cluster.recovery.startup_check import RECOVERY
from kvstore.storage.engine import MEMBERS_CHANGED_METADATA

TOPOLOGY = "topology"
"""The node metadata key under which the current topology is stored."""
NODE_ID = "slot"
"""The node metadata key for the id of the member that owns the data directory.

It is stored from the first membership change on, because a node name can then be reused by another member.
"""
NEW_DIRECTORY_REASON = "the data directory is new, but this node was already a member before"
"""The reason that is logged when an existing member has to recover its data because its data directory is new."""


def epoch_metadata(topology: Topology, node_id: int) -> dict[str, bytes]:
    """Return the node metadata that the node with `node_id` stores when it switches to `topology`."""
    metadata = {TOPOLOGY: encode_topology(topology)}
    return metadata | {NODE_ID: b"%d" % node_id, MEMBERS_CHANGED_METADATA: b"yes"} if topology.is_changed else metadata


def admission_metadata(topology: Topology, node_id: int) -> dict[str, bytes]:
    """Return the node metadata to store when a node that belonged to no cluster finds itself in `topology`.

    Unless the node is joining right now, it was a member before and has lost its data directory. It may have taken part
    in consensus under this node id, so the metadata schedules a recovery from the other replicas. Unlike a founding
    member, the node cannot rely on its peers to detect the loss, because members that joined while it was down have
    never heard of it.
    """
    change = topology.change
    is_new = change is not None and change.phase is ChangePhase.ADMITTING and node_id in change.joining
    metadata = epoch_metadata(topology, node_id) | {PEERS: b"", INFORMANTS: b""}
    if is_new:  # state that was lost under an earlier node id does not matter for the new id
        return metadata | {RECOVERY: b"", VOTES_LOST: b""}
    return metadata | {RECOVERY: NEW_DIRECTORY_REASON.encode()} if topology.is_changed else metadata
