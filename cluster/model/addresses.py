"""The network addresses of nodes. kvstore/api/parsers/addresses.py parses them."""

import ipaddress
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class HostPort:
    """A host name or IP address, and a TCP port."""

    host: str
    """The host in lower case. An IPv6 address has no brackets."""
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    @property
    def is_loopback(self) -> bool:
        """True if only this machine can reach the address. Host names other than localhost are not resolved."""
        if self.host == "localhost" or self.host.endswith(".localhost"):
            return True
        try:
            return ipaddress.ip_address(self.host).is_loopback
        except ValueError:
            return False

    @property
    def is_wildcard(self) -> bool:
        """True if listening on this address means listening on all network interfaces."""
        return self.host in {"0.0.0.0", "::"}


@dataclass(frozen=True, slots=True)
class MemberAddress:
    """The name, peer address and zone of one member of a new cluster, as given in `--members`."""

    name: str
    host: str
    port: int
    zone: str = ""
    """The member's availability zone, or an empty string if the cluster does not use zones."""

    @property
    def peer(self) -> HostPort:
        """The address at which the other nodes reach this member."""
        return HostPort(self.host, self.port)
