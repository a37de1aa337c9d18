"""Defines every setting of a node once, as a field of NodeConfig.

The command line, the environment variables and the TOML file all use these definitions. For example, the setting
`cache_bytes_max` is the flag `--cache-bytes-max`, the variable `KVSTORE_CACHE_BYTES_MAX` and the TOML key
`cache_bytes_max`. Each value arrives as text and is converted by the setting's parser (see kvstore/api/text_values.py).
For invalid text, a parser raises ValueError with a clause that describes valid input, such as "the value must be
true or false".
"""

# ruff: noqa: RUF009 - _setting() returns a dataclass field, not a default value that instances would share

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import MISSING, dataclass, field, fields
from math import inf
from pathlib import Path
from typing import Any

from kvstore.api.addresses import (
    HostPort,
    MemberAddress,
    as_address_list,
    parse_address,
    parse_host,
    parse_members,
    parse_name,
    split_addresses,
)
from kvstore.api.limits import PARTITIONS_MAX, VALUE_BYTES_CEILING
from kvstore.api.text_files import read_token
from kvstore.api.text_values import (
    any_path,
    one_of,
    path,
    seconds,
    secret,
    size,
    split_list,
    strip_quotes,
    switch,
    whole_number,
)
from kvstore.cluster.model.consistency import Level

REPLICAS_MAX = 9
"""The highest replication factor. With more replicas, every quorum would wait for the slowest of more than five nodes,
without a useful gain in durability.
"""


@dataclass(frozen=True, slots=True)
class Setting:
    """Describes one node setting: its name, help text, default value and parser."""

    name: str
    metavar: str
    """The placeholder for the setting's value in `--help`, or an empty string for an on/off flag."""
    default: str | None
    """The default value as an operator would type it, or None if the setting is required."""
    help: str
    parse: Callable[[str], Any]
    is_secret: bool = False
    """True if the setting is the path of a secret file. Error messages redact such a value, because an operator may
    have passed the secret itself by mistake.
    """

    def read(self, text: str) -> Any:
        """Parse a value of this setting, ignoring surrounding quotes and whitespace. Raises ValueError if it is
        invalid.
        """
        # A file may exist under the exact name, including spaces and quotes, so path parsers get the original text.
        is_path = self.metavar in ("DIR", "FILE")
        return self.parse(text if is_path else strip_quotes(text))

    @property
    def flag(self) -> str:
        """The setting's command-line flag, such as `--cache-bytes-max`."""
        return "--" + self.name.replace("_", "-")

    @property
    def variable(self) -> str:
        """The setting's environment variable, such as `KVSTORE_CACHE_BYTES_MAX`."""
        return "KVSTORE_" + self.name.upper()


def _parse_hosts(text: str) -> tuple[str, ...]:
    try:
        return tuple(map(parse_host, split_list(text))) if text else ()
    except ValueError:
        raise ValueError(
            "the value must be host names or IP addresses, separated by commas, without https:// and ports"
        ) from None


def _parse_seeds(text: str) -> tuple[HostPort, ...]:
    return tuple(
        parse_address(re.sub("^https?://|/+$", "", seed)) for seed in split_addresses(",".join(as_address_list(text)))
    )


def _parse_advertised(text: str) -> HostPort | None:
    address = parse_address(re.sub("^https?://|/+$", "", text)) if text else None
    if address is not None and address.is_wildcard:
        raise ValueError("the address must be one that clients can connect to, not 0.0.0.0 or [::]")
    return address


def _parse_zone(text: str) -> str:
    return parse_name(text) if text else ""


def _parse_url(text: str) -> str:
    if text and not re.fullmatch(r"https?://([\w.-]+|\[[0-9a-fA-F:]+\])(:\d{1,5})?(/\S*)?", text):
        raise ValueError("the value must be a URL such as http://collector:4318")
    return text


def _parse_file(text: str) -> Path | None:
    return path(text) if strip_quotes(text) else None


def _parse_token_file(text: str) -> Path | None:
    file = _parse_file(text)
    try:
        return file if file and read_token(file) else None
    except OSError as error:
        raise ValueError(f"the token file must be a file that can be read ({error.strerror})") from None
    except ValueError as error:
        raise ValueError(f"the value must be a file that contains a token ({error})") from None


def _setting(
    metavar: str,
    default: str | None,
    help: str,
    parse: Callable[[str], Any],
    *,
    name: str = "",
    is_secret: bool = False,
) -> Any:
    """Return a dataclass field for NodeConfig whose metadata describes the setting.

    `name` is needed only if the setting and the field have different names. A secret field is left out of the repr.
    """
    row = {"metavar": metavar, "default": default, "help": help, "parse": parse} | ({"name": name} if name else {})
    return field(default=MISSING if default is None else parse(default), repr=not is_secret, metadata=row)


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeConfig:
    """The validated settings of a node. They are read once at startup and do not change while the node runs."""

    name: str = _setting(
        "NAME",
        None,
        "The name of this node. The name must be listed in --members, unless the node is started with --join.",
        parse_name,
    )
    data: Path = _setting("DIR", None, "The node's data directory, which is created if it does not exist.", any_path)
    http: HostPort = _setting(
        "HOST:PORT",
        None,
        "The address on which the node serves the HTTP API to clients. Port 0 picks a free port.",
        lambda text: parse_address(text, port_min=0),
    )
    http_advertise: HostPort | None = _setting(
        "HOST:PORT",
        "",
        "The address at which clients reach this node, if it differs from --http, for example behind NAT or a port "
        "mapping.",
        _parse_advertised,
    )
    peer: HostPort = _setting(
        "HOST:PORT", None, "The address at which the other nodes connect to this node.", parse_address
    )
    peer_listen: HostPort | None = _setting(
        "HOST:PORT",
        "",
        "The address on which to listen for other nodes, if it differs from --peer, for example behind NAT or a proxy.",
        lambda text: parse_address(text) if text else None,
    )
    members: tuple[MemberAddress, ...] = _setting(
        "NAME=HOST:PORT[@ZONE],...",
        None,
        "The names and peer addresses of the cluster's initial members, including this node. Use the same list on "
        "every node.",
        lambda text: parse_members(",".join(split_list(text))),
    )
    """The cluster's initial members. They are ignored once the data directory has stored a member list. With `--join`,
    this tuple contains only this node.
    """
    join: tuple[HostPort, ...] = _setting(
        "HOST:PORT,...",
        "",
        "The addresses of members of a running cluster that this node should join. Use this instead of --members.",
        _parse_seeds,
    )
    replicas: int = _setting(
        "COUNT",
        "3",
        "The number of nodes that store each key (the replication factor N). Applies only when a cluster is created.",
        whole_number(1, REPLICAS_MAX),
    )
    partitions: int = _setting(
        "COUNT",
        "64",
        "The number of partitions that the key space is divided into. The number is fixed when the cluster is created.",
        whole_number(1, PARTITIONS_MAX),
    )
    zone: str = _setting(
        "ZONE",
        "",
        "The failure domain of this node, such as a rack or a data centre. Replicas are spread across zones. Defaults "
        "to the node's zone in --members.",
        _parse_zone,
    )
    """This node's zone, or an empty string. The other nodes learn the zone when they first connect to this node."""
    cluster_name: str = _setting(
        "NAME",
        "kvstore",
        "The name of the cluster. Nodes with different cluster names reject each other's connections.",
        parse_name,
    )
    new_cluster: bool = _setting(
        "",
        "false",
        "Start a separate cluster from copies of another cluster's data directories. Set this on every node of the "
        "new cluster.",
        switch,
    )
    cluster_secret: bytes = _setting(
        "FILE",
        "",
        "A file with the shared secret that nodes use to authenticate each other.",
        secret,
        name="cluster_secret_file",
        is_secret=True,
    )
    """The contents of the secret file. Empty if there is no secret, which is allowed only on a loopback address or with
    mutual TLS."""
    allow_insecure: bool = _setting(
        "", "false", "Allow serving HTTP on a non-loopback address without TLS or without authentication.", switch
    )
    tls_cert: Path | None = _setting(
        "FILE", "", "This node's certificate, in PEM format. Setting it turns on HTTPS.", _parse_file
    )
    tls_key: Path | None = _setting(
        "FILE", "", "The private key for --tls-cert, in PEM format.", _parse_file, is_secret=True
    )
    tls_client_ca: Path | None = _setting(
        "FILE",
        "",
        "A CA certificate. If set, HTTP clients must present a certificate that this CA issued.",
        _parse_file,
    )
    peer_tls_ca: Path | None = _setting(
        "FILE",
        "",
        "The certificate of the CA that issued the nodes' certificates. Setting it turns on mutual TLS between nodes.",
        _parse_file,
    )
    peer_tls_cert: Path | None = _setting(
        "FILE", "", "The certificate that this node presents to other nodes. Defaults to --tls-cert.", _parse_file
    )
    peer_tls_key: Path | None = _setting(
        "FILE", "", "The private key for --peer-tls-cert, in PEM format.", _parse_file, is_secret=True
    )
    allow_plaintext: bool = _setting(
        "",
        "false",
        "Also allow connections without TLS. Use this only while switching a running cluster to TLS.",
        switch,
    )
    root_token_file: Path | None = _setting(
        "FILE",
        "",
        "A file with the root token, which has all permissions. Setting it turns on token authentication.",
        _parse_token_file,
        is_secret=True,
    )
    health_access: str = _setting(
        "ACCESS",
        "open",
        "Whether /livez, /readyz and /readyz/weak need a token when authentication is on: open (no token) or closed "
        "(token required).",
        one_of("open", "closed"),
    )
    metrics_access: str = _setting(
        "ACCESS",
        "closed",
        "Whether /metrics needs a token when authentication is on: open (no token) or closed (token required).",
        one_of("open", "closed"),
    )
    audit_log: Path | None = _setting(
        "FILE",
        "",
        "A file in which to record which caller performed which operation on which key. Values are never recorded.",
        _parse_file,
    )
    allowed_hosts: tuple[str, ...] = _setting(
        "HOST,...", "", "Additional host names to accept in the Host header of a request.", _parse_hosts
    )
    consistency: Level = _setting(
        "LEVEL",
        "strong",
        "The consistency level for requests that do not specify one: strong, weak or eventual.",
        lambda text: Level(one_of(*Level)(text)),
    )
    value_bytes_max: int = _setting("BYTES", "1MiB", "The maximum size of a value.", size(1, VALUE_BYTES_CEILING))
    cache_bytes_max: int = _setting(
        "BYTES", "128MiB", "The maximum size of the in-memory cache of keys and values.", size(1 << 20, 1 << 40)
    )
    connections_max: int = _setting(
        "COUNT", "16384", "The maximum number of open HTTP connections.", whole_number(1, 1_000_000)
    )
    requests_in_flight_max: int = _setting(
        "COUNT",
        "4096",
        "The maximum number of requests in progress. Further requests are rejected with status 503.",
        whole_number(1, 1_000_000),
    )
    body_bytes_in_flight_max: int = _setting(
        "BYTES",
        "128MiB",
        "The maximum total size of the request bodies in memory. Further requests are rejected with status 503.",
        size(VALUE_BYTES_CEILING, 1 << 40),
    )
    disable_http_fast_path: bool = _setting(
        "",
        "false",
        "Let aiohttp parse and handle every HTTP request. This is slower, but useful to rule out a bug in the node's "
        "own HTTP parser.",
        switch,
    )
    disk_reserve_bytes: int = _setting(
        "BYTES",
        "64MiB",
        "The node rejects writes when free disk space falls below this amount. At most 5% of the disk is reserved.",
        size(0, 1 << 40),
    )
    anti_entropy_interval_s: float = _setting(
        "SECONDS", "5", "How often anti-entropy compares replicas and repairs their differences.", seconds(0.1, 3600)
    )
    hints_bytes_max: int = _setting(
        "BYTES",
        "256MiB",
        "The maximum disk space for hints, which are weak and eventual writes stored for replicas that are "
        "unreachable.",
        size(1 << 20, 1 << 40),
    )
    """The size limit for writes that this node stores to deliver later: hints for unreachable replicas, and weak writes
    that a concurrent strong write has pushed aside. A hint that may be the only copy of its write is never dropped to
    stay under this limit.
    """
    move_bytes_per_s: int = _setting(
        "BYTES",
        "32MiB",
        "The maximum number of bytes per second that this node receives while partitions are moved to it.",
        size(1 << 10, 1 << 40),
    )
    purge_after_s: float = _setting(
        "SECONDS",
        "180",
        "How long the tombstone of a deleted key is kept before it can be purged.",
        seconds(1, 31_536_000),
    )
    """How old a tombstone must be before it is removed from disk. This age must exceed the longest time that an older
    write to the deleted key can still be in flight.
    """
    scrub_period_s: float = _setting(
        "SECONDS",
        "60",
        "How often every row on disk is checked for corruption. A pass over a large database takes longer.",
        seconds(0.1, 86_400),
    )
    clock_offset_max_s: float = _setting(
        "SECONDS",
        "5",
        "The maximum clock skew. A node whose wall clock is further than this from a majority of the members is "
        "rejected.",
        seconds(0.001, 3600),
    )
    drain_timeout_s: float = _setting(
        "SECONDS",
        "10",
        "How long a node that is shutting down waits for the requests in progress to finish.",
        seconds(0, 3600),
    )
    slow_request_s: float = _setting(
        "SECONDS",
        "0.25",
        "Log each request that takes at least this long, with a breakdown of its latency. The value off disables this "
        "log.",
        lambda text: inf if text.lower() in ("off", "false") else seconds(0, 3600)(text),
    )
    otlp_endpoint: str = _setting(
        "URL", "", "The URL of an OpenTelemetry collector, to which the node sends spans over OTLP/HTTP.", _parse_url
    )
    log_format: str = _setting(
        "FORMAT",
        "auto",
        "The log format: auto, console or json. With auto, the format is console on a terminal and json otherwise.",
        one_of("auto", "console", "json"),
    )
    log_level: str = _setting(
        "LEVEL",
        "info",
        "The lowest level to log: debug, info, warning or error.",
        one_of("debug", "info", "warning", "error"),
    )

    @property
    def advertised_peer(self) -> HostPort:
        """The address at which other nodes connect to this node.

        It differs from the listen address `peer` if that is a wildcard such as 0.0.0.0.
        """
        return next(member.peer for member in self.members if member.name == self.name)

    @property
    def advertised_http(self) -> HostPort:
        """The address at which clients connect to this node.

        A node that listens on a wildcard such as 0.0.0.0 advertises the host of its peer address by default.
        """
        host = self.advertised_peer.host if self.http.is_wildcard else self.http.host
        return self.http_advertise or HostPort(host, self.http.port)


SETTINGS = tuple(
    Setting(**{"name": config_field.name, "is_secret": not config_field.repr, **config_field.metadata})
    for config_field in fields(NodeConfig)
)
"""The descriptions of all settings, in the order of the fields of NodeConfig."""
SETTINGS_BY_NAME = {setting.name: setting for setting in SETTINGS}
