"""Defines every setting of a node once, as a field of NodeConfig.

The command line, the environment variables and the TOML file all use these definitions. For example, the setting
`cache_bytes_max` is the flag `--cache-bytes-max`, the variable `KVSTORE_CACHE_BYTES_MAX` and the TOML key
`cache_bytes_max`. Each value arrives as text and is converted by the setting's parser (see
kvstore/api/parsers/text_values.py). For invalid text, a parser raises ValueError with a clause that describes valid
input, such as "the value must be true or false".
"""

# ruff: noqa: RUF009 - _setting() returns a dataclass field, not a default value that instances would share

import re
from collections.abc import Callable
from dataclasses import MISSING, dataclass, field, fields
from math import inf
from pathlib import Path
from typing import Any, NamedTuple

from kvstore.api.limits import PARTITIONS_MAX, VALUE_BYTES_CEILING
from kvstore.api.parsers import text_values
from kvstore.api.parsers.addresses import (
    HostPort,
    MemberAddress,
    as_address_list,
    parse_address,
    parse_host,
    parse_members,
    parse_name,
    parse_zone,
    split_addresses,
)
from kvstore.api.parsers.text_files import read_token
from kvstore.api.parsers.text_values import one_of, split_list, strip_quotes
from kvstore.cluster.model.consistency import Level
from kvstore.server.config.origins import parse_origins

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
    return parse_zone(text) if text else ""


def _parse_slow_request_s(text: str) -> float:
    return inf if text.lower() in ("off", "false") else text_values.seconds(0, 3600)(text)


def _parse_url(text: str) -> str:
    if text and not re.fullmatch(r"https?://([\w.-]+|\[[0-9a-fA-F:]+\])(:\d{1,5})?(/\S*)?", text):
        raise ValueError("the value must be a URL such as http://collector:4318")
    return text


def _parse_file(text: str) -> Path | None:
    return text_values.path(text) if strip_quotes(text) else None


def _parse_second_secret(text: str) -> bytes | None:
    return text_values.secret(text, may_be_empty=True) if strip_quotes(text) else None


def _parse_token_file(text: str) -> Path | None:
    file = _parse_file(text)
    try:
        return file if file and read_token(file) else None
    except OSError as error:
        raise ValueError(f"the token file must be a file that can be read ({error.strerror})") from None
    except ValueError as error:
        raise ValueError(f"the value must be a file that contains a token ({error})") from None


class _Value(NamedTuple):
    """The form of a setting's value. Setting describes the fields."""

    metavar: str
    default: str | None
    parse: Callable[[str], Any]


_SWITCH = _Value("", "false", text_values.switch)
_FILE = _Value("FILE", "", _parse_file)


def _size(default: str, lowest: int, highest: int) -> _Value:
    return _Value("BYTES", default, text_values.size(lowest, highest))


def _seconds(default: str, lowest: float, highest: float) -> _Value:
    return _Value("SECONDS", default, text_values.seconds(lowest, highest))


def _count(default: str, lowest: int, highest: int) -> _Value:
    return _Value("COUNT", default, text_values.whole_number(lowest, highest))


def _setting(value: _Value, help: str, *, name: str = "", is_secret: bool = False) -> Any:
    """Return a dataclass field for NodeConfig whose metadata describes the setting.

    `name` is needed only if the setting and the field have different names. A secret field is left out of the repr.
    """
    row = value._asdict() | {"help": help} | ({"name": name} if name else {})
    default = MISSING if value.default is None else value.parse(value.default)
    return field(default=default, repr=not is_secret, metadata=row)


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeConfig:
    """The validated settings of a node. They are read once at startup and do not change while the node runs."""

    name: str = _setting(
        _Value("NAME", None, parse_name),
        "The name of this node. The name must be listed in --members, unless the node is started with --join.",
    )
    data: Path = _setting(
        _Value("DIR", None, text_values.any_path), "The node's data directory, which is created if it does not exist."
    )
    http: HostPort = _setting(
        _Value("HOST:PORT", None, lambda text: parse_address(text, port_min=0)),
        "The address on which the node serves the HTTP API to clients. Port 0 picks a free port.",
    )
    http_advertise: HostPort | None = _setting(
        _Value("HOST:PORT", "", _parse_advertised),
        "The address at which clients reach this node, if it differs from --http, for example behind NAT or a port "
        "mapping.",
    )
    peer: HostPort = _setting(
        _Value("HOST:PORT", None, parse_address), "The address at which the other nodes connect to this node."
    )
    peer_listen: HostPort | None = _setting(
        _Value("HOST:PORT", "", lambda text: parse_address(text) if text else None),
        "The address on which to listen for other nodes, if it differs from --peer, for example behind NAT or a proxy.",
    )
    members: tuple[MemberAddress, ...] = _setting(
        _Value("NAME=HOST:PORT[@ZONE],...", None, lambda text: parse_members(",".join(split_list(text)))),
        "The names and peer addresses of the cluster's initial members, including this node. Use the same list on "
        "every node.",
    )
    """The cluster's initial members. They are ignored once the data directory has stored a member list. With `--join`,
    this tuple contains only this node.
    """
    join: tuple[HostPort, ...] = _setting(
        _Value("HOST:PORT,...", "", _parse_seeds),
        "The addresses of members of a running cluster that this node should join. Use this instead of --members.",
    )
    replicas: int = _setting(
        _count("3", 1, REPLICAS_MAX),
        "The number of nodes that store each key (the replication factor N). Applies only when a cluster is created.",
    )
    partitions: int = _setting(
        _count("64", 1, PARTITIONS_MAX),
        "The number of partitions that the key space is divided into. The number is fixed when the cluster is created.",
    )
    zone: str = _setting(
        _Value("ZONE", "", _parse_zone),
        "The failure domain of this node, such as a rack or a data centre. Replicas are spread across zones. A zone "
        "such as east/rack1 also names a site. Defaults to the node's zone in --members.",
    )
    """This node's zone, or an empty string. The other nodes learn the zone when they first connect to this node."""
    cluster_name: str = _setting(
        _Value("NAME", "kvstore", parse_name),
        "The name of the cluster. Nodes with different cluster names reject each other's connections.",
    )
    new_cluster: bool = _setting(
        _SWITCH,
        "Start a separate cluster from copies of another cluster's data directories. Set this on every node of the "
        "new cluster.",
    )
    accept_loss: str = _setting(
        _Value("ID", "", str),
        "Start a single node with the data that is left after a loss. The node prints the id when it refuses to start, "
        "and the id accepts no other loss.",
    )
    cluster_secret: bytes = _setting(
        _Value("FILE", "", text_values.secret),
        "A file with the shared secret that nodes use to authenticate each other.",
        name="cluster_secret_file",
        is_secret=True,
    )
    """The contents of the secret file. Empty if there is no secret, which is allowed only on a loopback address or with
    mutual TLS."""
    second_secret: bytes | None = _setting(
        _Value("FILE", "", _parse_second_secret),
        "A file with a second cluster secret that this node also accepts. Use this only while changing the secret. An "
        "empty file accepts nodes that have no secret.",
        name="second_secret_file",
        is_secret=True,
    )
    allow_insecure: bool = _setting(
        _SWITCH,
        "Allow a non-loopback HTTP address without TLS or without authentication, and a non-loopback peer address "
        "without TLS.",
    )
    tls_cert: Path | None = _setting(_FILE, "This node's certificate, in PEM format. Setting it turns on HTTPS.")
    tls_key: Path | None = _setting(_FILE, "The private key for --tls-cert, in PEM format.", is_secret=True)
    tls_client_ca: Path | None = _setting(
        _FILE, "A CA certificate. If set, HTTP clients must present a certificate that this CA issued."
    )
    peer_tls_ca: Path | None = _setting(
        _FILE,
        "The certificate of the CA that issued the nodes' certificates. Setting it turns on mutual TLS between nodes.",
    )
    peer_tls_cert: Path | None = _setting(
        _FILE, "The certificate that this node presents to other nodes. Defaults to --tls-cert."
    )
    peer_tls_key: Path | None = _setting(_FILE, "The private key for --peer-tls-cert, in PEM format.", is_secret=True)
    allow_plaintext: bool = _setting(
        _SWITCH, "Also allow connections without TLS. Use this only while switching a running cluster to TLS."
    )
    root_token_file: Path | None = _setting(
        _Value("FILE", "", _parse_token_file),
        "A file with the root token, which has all permissions. Setting it turns on token authentication.",
        is_secret=True,
    )
    health_access: str = _setting(
        _Value("ACCESS", "open", one_of("open", "closed")),
        "Whether /livez, /readyz, /readyz/weak and /v1/cluster/health need a token when authentication is on: open "
        "(no token) or closed (token required).",
    )
    metrics_access: str = _setting(
        _Value("ACCESS", "closed", one_of("open", "closed")),
        "Whether /metrics needs a token when authentication is on: open (no token) or closed (token required).",
    )
    audit_log: Path | None = _setting(
        _FILE,
        "A file in which to record which caller performed which operation on which key. Values are never recorded.",
    )
    allowed_hosts: tuple[str, ...] = _setting(
        _Value("HOST,...", "", _parse_hosts), "Additional host names to accept in the Host header of a request."
    )
    cors_origins: tuple[str, ...] = _setting(
        _Value("ORIGIN,...", "", parse_origins),
        "The origins, such as https://app.example.org, whose web pages may use the whole API. The value * allows all "
        "origins, and requires --root-token-file.",
    )
    consistency: Level = _setting(
        _Value("LEVEL", "strong", lambda text: Level(one_of(*Level)(text))),
        "The consistency level for requests that do not specify one: strong, weak or eventual.",
    )
    value_bytes_max: int = _setting(_size("1MiB", 1, VALUE_BYTES_CEILING), "The maximum size of a value.")
    cache_bytes_max: int = _setting(
        _size("128MiB", 1 << 20, 1 << 40), "The maximum size of the in-memory cache of keys and values."
    )
    connections_max: int = _setting(_count("16384", 1, 1_000_000), "The maximum number of open HTTP connections.")
    requests_in_flight_max: int = _setting(
        _count("4096", 1, 1_000_000),
        "The maximum number of requests in progress. Further requests are rejected with status 503.",
    )
    body_bytes_in_flight_max: int = _setting(
        _size("128MiB", VALUE_BYTES_CEILING, 1 << 40),
        "The maximum total size of the request bodies in memory. Further requests are rejected with status 503.",
    )
    disable_http_fast_path: bool = _setting(
        _SWITCH,
        "Let aiohttp parse and handle every HTTP request. This is slower, but useful to rule out a bug in the node's "
        "own HTTP parser.",
    )
    disk_reserve_bytes: int = _setting(
        _size("64MiB", 0, 1 << 40),
        "The node rejects writes when free disk space falls below this amount. At most 5% of the disk is reserved.",
    )
    anti_entropy_interval_s: float = _setting(
        _seconds("5", 0.1, 3600), "How often anti-entropy compares replicas and repairs their differences."
    )
    hints_bytes_max: int = _setting(
        _size("256MiB", 1 << 20, 1 << 40),
        "The maximum disk space for hints, which are weak and eventual writes stored for replicas that are "
        "unreachable. It also limits the outbox, if it is below 64MiB.",
    )
    """The size limit for writes that this node stores to deliver later: hints for unreachable replicas, and weak writes
    that a concurrent strong write has pushed aside. A hint that may be the only copy of its write is never dropped to
    stay under this limit.
    """
    move_bytes_per_s: int = _setting(
        _size("32MiB", 1 << 10, 1 << 40),
        "The maximum number of bytes per second that this node receives while partitions are moved to it.",
    )
    purge_after_s: float = _setting(
        _seconds("180", 1, 31_536_000), "How long the tombstone of a deleted key is kept before it can be purged."
    )
    """How old a tombstone must be before it is removed from disk. This age must exceed the longest time that an older
    write to the deleted key can still be in flight.
    """
    scrub_period_s: float = _setting(
        _seconds("60", 0.1, 86_400),
        "How often every row on disk is checked for corruption. A pass over a large database takes longer.",
    )
    clock_offset_max_s: float = _setting(
        _seconds("5", 0.001, 3600),
        "The maximum clock skew. A node whose wall clock is further than this from a majority of the members is "
        "rejected.",
    )
    drain_timeout_s: float = _setting(
        _seconds("10", 0, 3600), "How long a node that is shutting down waits for the requests in progress to finish."
    )
    slow_request_s: float = _setting(
        _Value("SECONDS", "0.25", _parse_slow_request_s),
        "Log each request that takes at least this long, with a breakdown of its latency. The value off disables this "
        "log.",
    )
    otlp_endpoint: str = _setting(
        _Value("URL", "", _parse_url),
        "The URL of an OpenTelemetry collector, to which the node sends spans over OTLP/HTTP.",
    )
    log_format: str = _setting(
        _Value("FORMAT", "auto", one_of("auto", "console", "json")),
        "The log format: auto, console or json. With auto, the format is console on a terminal and json otherwise.",
    )
    log_level: str = _setting(
        _Value("LEVEL", "info", one_of("debug", "info", "warning", "error")),
        "The lowest level to log: debug, info, warning or error.",
    )

    @property
    def cluster_secrets(self) -> tuple[bytes, ...]:
        """The secrets that this node proves and accepts, starting with the cluster secret."""
        return (self.cluster_secret,) if self.second_secret is None else (self.cluster_secret, self.second_secret)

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
