"""Stores the HTTP address of each peer, so that a node which restarts while it is cut off can still look for them."""

from collections.abc import Callable

import msgspec

from kvstore.cluster.link.handshake import NodeIdentity
from kvstore.cluster.membership.topology import Topology

HTTP_ADDRESSES = "http_addresses"
"""The node metadata key for the cluster id and each peer's HOST:PORT. Removed members go at the next change."""


_decode = msgspec.msgpack.Decoder(tuple[str, dict[int, str]]).decode


class KnownAddresses:
    def __init__(
        self, written: bytes | None, topology: Callable[[], Topology], store: Callable[[bytes], object]
    ) -> None:
        """Load the addresses, unless --new-cluster has made this data directory part of another cluster since."""
        self._topology = topology
        self._store = store
        cluster_id, addresses = _decode(written) if written else ("", {})
        self.by_node_id = addresses if cluster_id == topology().cluster_id else {}

    def record(self, node_id: int, identity: NodeIdentity) -> None:
        """Record the verified identity of a peer, and store the addresses if it changes them."""
        if self.by_node_id.get(node_id) != identity.http:
            topology = self._topology()
            members = {each: known for each, known in self.by_node_id.items() if each in topology.by_node_id}
            self.by_node_id = members | {node_id: identity.http}
            self._store(msgspec.msgpack.encode((topology.cluster_id, self.by_node_id)))
