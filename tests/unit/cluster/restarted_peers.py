"""A builder of the peer state after a restart, in which the peer may have been rolled back to an older release."""

from __future__ import annotations

from kvstore.cluster.membership.health import NodeHealth, PeerHealth
from kvstore.cluster.protocol.versions import REQUEST_LOG_PROTOCOL

PEER = 1


def peers_after_restart(reported: int | None) -> PeerHealth:
    """Return node 0's view of its peers after one of them has restarted and reported this protocol version, if any."""
    peers = PeerHealth(lambda _: True, 0, NodeHealth())
    for node_id in (PEER, 2):
        peers.note_protocol(node_id, REQUEST_LOG_PROTOCOL)
    peers.note_restart(PEER)
    if reported is not None:
        peers.note_protocol(PEER, reported)
    return peers
