"""The settings of a gateway. `kvstore consul --help` describes each of them."""

import ssl
from dataclasses import dataclass, field


@dataclass(frozen=True, kw_only=True)
class Settings:
    host: str
    port: int
    tls: ssl.SSLContext | None
    caller_token: str | None = field(repr=False)
    allowed_hosts: frozenset[str]
    datacenter: str
    node_name: str
    state_prefix: str
    session_ttl_min_s: float
    clock_allowance_s: float
    waiters_max: int
    is_store_local: bool = False
    """Whether the store is a local file, which other accounts may use only with the caller token."""
