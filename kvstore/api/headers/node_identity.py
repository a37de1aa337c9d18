"""The HTTP headers with which a node identifies itself to a client, even one without a valid access token.

A client asks for them in `GET /livez`, to check who is listening at an address before it sends anything else there.
It also asks when it opens an event stream, to tell a revoked token from a cluster that has lost its data.
"""

from collections.abc import Collection, Mapping
from typing import NamedTuple

IDENTIFY = "KV-Identify"
"""The request header that asks a node to identify itself."""
IDENTITY = "KV-Identity"
"""The response header with the cluster id, the incarnation and the epoch, separated by spaces."""


class Identity(NamedTuple):
    """Says which cluster a node belongs to, which node it is, and which topology it knows."""

    cluster_id: str
    """The cluster's id. It is derived from the initial settings, so two clusters can have the same id."""
    incarnation: str
    """The random id of the node's data directory, or "-" if the node is not a member."""
    epoch: int

    def is_other_member(self, cluster_id: str, incarnations: Collection[str | None]) -> bool:
        """Return True if the node is a member of this cluster, and runs on none of these data directories."""
        return self.cluster_id == cluster_id and self.incarnation != "-" and self.incarnation not in incarnations

    def header_line(self) -> str:
        return f"{IDENTITY}: {self.cluster_id} {self.incarnation} {self.epoch}\r\n"

    @classmethod
    def from_headers(cls, headers: Mapping[str, str]) -> Identity | None:
        """Return the identity in a response, or None if there is no valid one."""
        try:
            cluster_id, incarnation, epoch = headers.get(IDENTITY, "").split()[:3]
            return cls(cluster_id, incarnation, int(epoch))
        except ValueError:
            return None
