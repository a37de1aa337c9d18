"""The settings that determine which member of which cluster a node is."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from pathlib import Path

from kvstore.cluster.model.addresses import HostPort, MemberAddress


@dataclass(frozen=True, slots=True, kw_only=True)
class IdentitySettings:
    """The part of a node's settings that this package needs. The fields have the same names as in NodeConfig."""

    name: str
    data: Path
    cluster_name: str
    members: tuple[MemberAddress, ...]
    join: tuple[HostPort, ...]
    replicas: int
    partitions: int
    zone: str
    new_cluster: bool
    accept_loss: str
    advertised_peer: HostPort
    advertised_http: HostPort
    cluster_secrets: tuple[bytes, ...] = field(repr=False)
    ask_over_http: Callable[[HostPort], Awaitable[list[HostPort]]] | None = None
    """Returns the peer addresses that the HTTP API at an address lists. If it is None, --join needs peer addresses."""

    @property
    def founds_alone(self) -> bool:
        """True if the node, given an empty data directory, founds a cluster without asking any other node."""
        return len(self.members) == 1 and not self.join
