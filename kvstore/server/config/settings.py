"""The settings of a node, written once, as the fields of NodeConfig: the command line, the environment and the TOML
file all read this table.

A setting called `cache_bytes_max` is `--cache-bytes-max`, `KVSTORE_CACHE_BYTES_MAX` and the TOML key
`cache_bytes_max`. Each comes in as text and is parsed by the function in its row (values.py), which raises ValueError
with a text that says what would be right.
"""

# ruff: noqa: RUF009 - what _setting() makes is a field, and no default that instances share

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import MISSING, dataclass, field, fields
from math import inf
from pathlib import Path
from typing import Any

from kvstore.api.addresses import HostPort, MemberAddress, parse_address, parse_host, parse_members, parse_name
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
"""Beyond this a majority waits for the slowest of five and more, and durability gains nothing."""


@dataclass(frozen=True, slots=True)
class Setting:
    """One row: how a setting is called, what it means, what it is when nobody says."""

    name: str
    metavar: str
    """What stands for the value in help texts; empty for a switch."""
    default: str | None
    """As somebody would write it. None: it must be given."""
    help: str
    parse: Callable[[str], Any]
    is_secret: bool = False
    """Whether it names the file of a secret, which somebody may give in its place."""

    def read(self, text: str) -> Any:
        """The value that this text means, with whatever a file or a program left around it."""
        is_path = self.metavar in ("DIR", "FILE")  # something of just this name, blanks and all, may be there
        return self.parse(text if is_path else strip_quotes(text))

    @property
    def flag(self) -> str:
        """Its option on the command line."""
        return "--" + self.name.replace("_", "-")

    @property
    def variable(self) -> str:
        """Its environment variable."""
        return "KVSTORE_" + self.name.upper()


def _parse_hosts(text: str) -> tuple[str, ...]:
    try:
        return tuple(map(parse_host, split_list(text))) if text else ()
    except ValueError:
        raise ValueError("host names or IP addresses, joined by commas, without https:// and ports") from None


def _parse_seeds(text: str) -> tuple[HostPort, ...]:
    return tuple(parse_address(re.sub("^https?://|/+$", "", one)) for one in split_list(text)) if text else ()


def _parse_zone(text: str) -> str:
    return parse_name(text) if text else ""


def _parse_url(text: str) -> str:
    if text and not re.fullmatch(r"https?://([\w.-]+|\[[0-9a-fA-F:]+\])(:\d{1,5})?(/\S*)?", text):
        raise ValueError("an address such as http://collector:4318")
    return text


def _parse_file(text: str) -> Path | None:
    return path(text) if strip_quotes(text) else None


def _parse_token_file(text: str) -> Path | None:
    file = _parse_file(text)
    try:
        return file if file and read_token(file) else None
    except OSError as error:
        raise ValueError(f"a file that can be read ({error.strerror})") from None
    except ValueError as error:
        raise ValueError(f"a file with a token; {error}") from None


def _setting(
    metavar: str, default: str | None, help: str, parse: Callable[[str], Any], *, name: str = "", shown: bool = True
) -> Any:
    """A field of NodeConfig, with its row of the table. name: of the setting, where the field has another."""
    row = {"metavar": metavar, "default": default, "help": help, "parse": parse} | ({"name": name} if name else {})
    return field(default=MISSING if default is None else parse(default), repr=shown, metadata=row)


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeConfig:
    """What a node is told once, when it starts. Limits are explained where they are enforced."""

    # fmt: off
    name: str = _setting("NAME", None, "this node's name: one of --members, or a new one with --join", parse_name)
    data: Path = _setting("DIR", None, "folder for this node's data; made when it is not there", any_path)
    http: HostPort = _setting("HOST:PORT", None, "where applications reach this node; port 0 takes a free one",
                             lambda text: parse_address(text, port_min=0))
    peer: HostPort = _setting("HOST:PORT", None, "where the other nodes reach this node", parse_address)
    peer_listen: HostPort | None = _setting(
        "HOST:PORT", "", "where this node listens for them, if something between forwards to it",
        lambda text: parse_address(text) if text else None)
    members: tuple[MemberAddress, ...] = _setting(
        "NAME=HOST:PORT[@ZONE],...", None, "every first member's peer address, this node too; the same on every node",
        lambda text: parse_members(",".join(split_list(text))))
    """Ignored once the folder knows its cluster. With `join` it is this node alone."""
    join: tuple[HostPort, ...] = _setting(
        "HOST:PORT,...", "", "in place of --members: a member of a running cluster, which is to admit this node",
        _parse_seeds)
    replicas: int = _setting("COUNT", "3", "how many nodes hold each key (N)", whole_number(1, REPLICAS_MAX))
    partitions: int = _setting("COUNT", "64", "slices of the key space; fixed once the cluster is made",
                               whole_number(1, PARTITIONS_MAX))
    zone: str = _setting("ZONE", "", "where this node stands; what --members says of it, if it says anything", _parse_zone)
    """Replicas are spread over zones. The others learn it when they meet."""
    cluster_name: str = _setting("NAME", "kvstore", "nodes of differently named clusters refuse each other", parse_name)
    new_cluster: bool = _setting(
        "", "false", "makes copies of a cluster's folders a cluster of their own; on each of them", switch)
    cluster_secret: bytes = _setting("FILE", "", "file with the secret that nodes prove to each other", secret,
                                     name="cluster_secret_file", shown=False)
    """Without one, b"", on a machine of one's own only."""
    allow_insecure: bool = _setting(
        "", "false", "serve HTTP beyond this machine though it lacks TLS or authentication", switch)
    tls_cert: Path | None = _setting("FILE", "", "this node's certificate, in PEM: it then serves HTTPS", _parse_file)
    tls_key: Path | None = _setting("FILE", "", "the private key of --tls-cert", _parse_file, shown=False)
    tls_client_ca: Path | None = _setting("FILE", "", "applications must show a certificate of this authority", _parse_file)
    peer_tls_ca: Path | None = _setting(
        "FILE", "", "the authority of the nodes' certificates: they then speak mutual TLS with each other", _parse_file)
    peer_tls_cert: Path | None = _setting("FILE", "", "the certificate shown to nodes, if not --tls-cert", _parse_file)
    peer_tls_key: Path | None = _setting("FILE", "", "the private key of --peer-tls-cert", _parse_file, shown=False)
    allow_plaintext: bool = _setting(
        "", "false", "while a cluster changes to TLS: speak in the clear with those who have none yet", switch)
    root_token_file: Path | None = _setting(
        "FILE", "", "file with the token that may do everything: requests then need a token", _parse_token_file, shown=False)
    health_access: str = _setting("ACCESS", "open", "open, or closed: /livez and /readyz need a token where others do",
                                  one_of("open", "closed"))
    metrics_access: str = _setting("ACCESS", "closed", "open, or closed: /metrics needs a token where others do",
                                   one_of("open", "closed"))
    audit_log: Path | None = _setting("FILE", "", "where to note who did what to which key, without values", _parse_file)
    allowed_hosts: tuple[str, ...] = _setting(
        "HOST,...", "", "more names that may stand in a request's Host header", _parse_hosts)
    consistency: Level = _setting("LEVEL", "strong", "the level of requests that name none",
                                  lambda text: Level(one_of(*Level)(text)))
    value_bytes_max: int = _setting("BYTES", "1MiB", "the largest value", size(1, VALUE_BYTES_CEILING))
    cache_bytes_max: int = _setting("BYTES", "128MiB", "records kept in memory", size(1 << 20, 1 << 40))
    connections_max: int = _setting("COUNT", "16384", "HTTP connections open at once", whole_number(1, 1_000_000))
    requests_in_flight_max: int = _setting("COUNT", "4096", "requests worked on at once; more are told to come back",
                                           whole_number(1, 1_000_000))
    body_bytes_in_flight_max: int = _setting("BYTES", "128MiB", "request bodies in memory at once",
                                             size(VALUE_BYTES_CEILING, 1 << 40))
    """The next is told to come back."""
    disable_http_fast_path: bool = _setting(
        "", "false", "let aiohttp parse and handle every HTTP request; slower, but useful to rule out the fast path",
        switch)
    disk_reserve_bytes: int = _setting("BYTES", "64MiB", "room that is left on the disk when writes are refused",
                                       size(0, 1 << 40))
    """Of a small disk a twentieth at most."""
    anti_entropy_interval_s: float = _setting("SECONDS", "5", "how often replicas are compared with one another",
                                              seconds(0.1, 3600))
    hints_bytes_max: int = _setting("BYTES", "256MiB", "weak writes kept on disk for replicas that are away",
                                    size(1 << 20, 1 << 40))
    """And those to be merged back; the only copy of one is not dropped for it."""
    move_bytes_per_s: int = _setting("BYTES", "32MiB", "what this node takes in a second of partitions that move to it",
                                     size(1 << 10, 1 << 40))
    purge_after_s: float = _setting("SECONDS", "180", "how old a deletion is when nothing of it is kept any longer",
                                    seconds(1, 31_536_000))
    """Never so young that a request of its time may still run."""
    scrub_period_s: float = _setting("SECONDS", "60", "how often every row on the disk is looked at for damage",
                                     seconds(0.1, 86_400))
    """A large database takes longer."""
    clock_offset_max_s: float = _setting("SECONDS", "5", "how far a wall clock may be off before its node is refused",
                                         seconds(0.001, 3600))
    """Off from a majority of the members'."""
    drain_timeout_s: float = _setting("SECONDS", "10", "how long a stopping node finishes what it has begun",
                                      seconds(0, 3600))
    slow_request_s: float = _setting(
        "SECONDS", "0.25", "a request that takes so long is logged, with where its time went; or off",
        lambda text: inf if text.lower() in ("off", "false") else seconds(0, 3600)(text))
    otlp_endpoint: str = _setting("URL", "", "an OpenTelemetry collector that is sent spans, over OTLP/HTTP", _parse_url)
    log_format: str = _setting("FORMAT", "auto", "auto, console or json; auto is console at a terminal",
                               one_of("auto", "console", "json"))
    log_level: str = _setting("LEVEL", "info", "debug, info, warning or error",
                              one_of("debug", "info", "warning", "error"))
    # fmt: on

    @property
    def advertised_peer(self) -> HostPort:
        """Where the other nodes call this one: `peer` may be all addresses of its machine."""
        return next(member.peer for member in self.members if member.name == self.name)


SETTINGS = tuple(Setting(**{"name": one.name, "is_secret": not one.repr, **one.metadata}) for one in fields(NodeConfig))
