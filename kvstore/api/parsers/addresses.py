"""Parses network addresses: HOST:PORT, the endpoints of a client, and the member list of a new cluster.

The parsers raise ValueError. Except for parse_endpoints() and parse_file_address(), the message is a clause such as
"the address must be HOST:PORT", which the caller appends to the name of the invalid setting.
"""

import ipaddress
import os
import re
import sys
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Literal
from urllib.parse import unquote, urlsplit

from kvstore.cluster.model.addresses import HostPort as HostPort  # noqa: PLC0414 - the parsers export their types
from kvstore.cluster.model.addresses import MemberAddress as MemberAddress  # noqa: PLC0414

NAME_CHARACTERS_MAX = 63
"""The maximum length of a node, cluster or zone name.

The limit is that of a DNS label, which is short enough for an HTTP header to list several names.
"""
HOST_CHARACTERS_MAX = 253
"""The maximum length of a host name in DNS."""
DEFAULT_ENDPOINTS = ",".join(f"http://127.0.0.1:{port}" for port in (7001, 7002, 7003))
"""The addresses at which `kvstore dev` starts its nodes by default."""

_NAME_FIRST = frozenset("abcdefghijklmnopqrstuvwxyz0123456789")
_NAME_REST = _NAME_FIRST | frozenset(".-")
_HOST = _NAME_REST | frozenset("_")

_ENDPOINT_SEPARATOR = re.compile(r"[,\s]+|;(?=[\"']?https?://)", re.IGNORECASE)
_IPV6_START = r"\[[^][\s,;/]*:[^][\s,;/]*:[^][\s,;/]*]"
_OWN_SCHEME = re.compile(r"kvstore(s|\+[a-z][a-z+]*)?://|kvstore\+(?=file:)", re.IGNORECASE)
_PATH = re.compile(r"(/(?!/)|~|\.\.?[/\\]|\\|[a-z]:[/\\](?!/))[^@?#]*|[^:@?#,;]+[/\\][^:@?#,;/]+", re.IGNORECASE)
_QUOTES_AND_BOM = "\"'\ufeff"
"""Characters that a settings file can leave around a value: quotes and the byte order mark."""
_PADDING = " \t\r\n\"'\ufeff"
_FILE = re.compile(r"file:(?!\d+(,|;|$))", re.IGNORECASE)  # "file:7001" is a host named file, with a port.
_PORT_SUFFIX = re.compile(r":[0-9]{0,5}\Z")
_BASE_PATH = re.compile(r"(/(?!\.\.?(/|$))[\w.~:+=-]+)*", re.ASCII)
_NODE_ROUTE = re.compile(
    r"/(v1(/(kv|locks|watch|txn|cluster)(/.*)?)?|ui(/index\.html)?|livez|readyz(/weak)?|metrics|openapi\.json)$"
)
"""Matches the end of a URL that was copied from a request to a node or from its console."""
_ENGINE = re.compile(r"(?!https?:)[a-z][a-z0-9+.-]*://", re.IGNORECASE)


class InvalidSyntax(ValueError):
    """A part of an address is invalid. The message is a clause that says what valid input looks like."""

    def __init__(self, problem: str, example: str = "") -> None:
        super().__init__(problem, example)
        self.problem = problem
        """What is wrong with the address, without the example of a valid one and without a final full stop.

        Unlike the example, this text also suits the address of a backend other than a kvstore cluster.
        """
        self.example = example
        """A valid address of a kvstore node, or an empty string if an example would not help."""

    def __str__(self) -> str:
        return f"{self.problem}, such as {self.example}" if self.example else self.problem


class InvalidEndpoint(InvalidSyntax):
    """An address that was given to a client is invalid or missing. The message is a full sentence."""

    def __str__(self) -> str:
        return f"{super().__str__()}."


def parse_name(text: str) -> str:
    """Validate the name of a node, a cluster or a site, and return it."""
    if 0 < len(text) <= NAME_CHARACTERS_MAX and text[0] in _NAME_FIRST and _NAME_REST.issuperset(text):
        return text
    raise ValueError("a name must be 1 to 63 characters from a-z, 0-9, '.' and '-', beginning with a letter or digit")


def parse_zone(text: str) -> str:
    """Validate a zone, which is a name or has the form SITE/NAME, and return it."""
    try:
        return "/".join(map(parse_name, text.split("/", 1)))
    except ValueError as error:
        raise ValueError(f"{error}, and a zone may also be two names, as in east/rack1") from None


def parse_site_counts(text: str) -> dict[str, int]:
    """Parse a number for each site, such as `east=3,west=3,north=1`."""
    pairs = [part.strip().partition("=") for part in text.split(",")]
    counts = {parse_name(site): int(count) for site, _, count in pairs if re.fullmatch("[1-9]", count)}
    if len(counts) < len(pairs):
        raise ValueError("each site must appear once, with a number from 1 to 9, as in east=3,west=3,north=1")
    return counts


def parse_address(text: str, port_min: int = 1) -> HostPort:
    """Parse HOST:PORT. An IPv6 host must be in brackets."""
    host, colon, port = text.rpartition(":")
    if not colon or not (port.isascii() and port.isdigit() and len(port) <= 5 and port_min <= int(port) <= 65535):
        raise InvalidSyntax(f"the address must be HOST:PORT with a port from {port_min} to 65535", "127.0.0.1:7001")
    return HostPort(parse_host(host), int(port))


def backend_kind(address: str | Iterable[str]) -> Literal["cluster", "file", "engine"]:
    """Return whether an address refers to a cluster, a local file or an external engine such as etcd.

    Only the beginning of the address is examined.
    """
    first = str(next(iter(as_address_list(address)), "")).lstrip(_PADDING)
    return "file" if _FILE.match(first) else "engine" if _ENGINE.match(first) else "cluster"


def parse_file_address(address: str | Iterable[str]) -> str:
    """Return the path in `file:PATH` or in a URL such as `file:///var/app.db`. Raise ValueError if there is none."""
    first, *others = as_address_list(address)
    if others:
        raise ValueError(f"Invalid address: the file {first!r} cannot be combined with other addresses.")
    path = first.strip(_PADDING)[len("file:") :]
    if path in ("", "//", ":memory:"):
        raise ValueError(f"Invalid address {first!r}: it does not name a file. Use file:PATH, such as file:app.db.")
    if path.startswith("//"):
        path = unquote(re.sub("^//(localhost(?=/))?", "", path), errors="surrogateescape")
        if sys.platform == "win32":
            path = re.sub("^/(?=[A-Za-z]:)", "", path)  # file:///C:/app.db
    return os.path.expanduser(path)


def as_address_list(address: str | os.PathLike[str] | Iterable[str]) -> list[str]:
    """Return one address, or an iterable of addresses, as a list in the spelling that the parsers expect.

    A `Path` becomes `file:PATH`, a list in brackets loses its brackets, and a `kvstore://` URI loses that scheme.
    """
    if isinstance(address, Iterable) and not isinstance(address, str | bytes):
        return [_respelled(item) for item in address]
    return [_respelled(address)]


def _respelled(address: str | os.PathLike[str]) -> str:
    if isinstance(address, os.PathLike):
        return f"file:{os.fspath(address)}"
    if not isinstance(address, str):
        return address  # parse_endpoints() reports the wrong type.
    text = address.strip(_PADDING)
    if text.startswith("[") and text.endswith("]") and not re.match(_IPV6_START, text):
        return _respelled(text[1:-1])
    if not (scheme := _OWN_SCHEME.match(text)):
        return address
    if not scheme[0].endswith("/"):
        return text[scheme.end() :]
    # Each host may repeat the scheme.
    hosts = re.sub(re.escape(scheme[0]), ",", text[scheme.end() :], flags=re.IGNORECASE)
    match (scheme[1] or "").lower().removeprefix("+"):
        case "":
            return f"file://{hosts}" if hosts.startswith("/") else hosts
        case "s" | "https" | "http" as transport:
            prefix = "http://" if transport == "http" else "https://"
            return ",".join(host if "://" in host else prefix + host for host in split_addresses(hosts))
        case other:
            return f"{other}://{hosts}"


def split_addresses(text: str) -> list[str]:
    """Split a list of addresses at commas, white space and semicolons. A semicolon in a password does not split it."""
    addresses = []
    for part in _ENDPOINT_SEPARATOR.split(text):
        user, at, hosts = part.rpartition("@")
        first, *others = hosts.split(";")
        addresses += [each.strip(_QUOTES_AND_BOM) for each in (user + at + first, *others)]
    return [address for address in addresses if address]


def is_bare_path(text: str) -> bool:
    """Return whether text is a file's path without `file:`. `app.db` counts as a host if no such file exists."""
    if re.fullmatch(r"[\w.-]+\.(db|sqlite3?)", text):
        return not text.endswith(".db") or os.path.isfile(text)
    return _PATH.fullmatch(text) is not None


def parse_endpoints(
    addresses: str | Iterable[str], default_scheme: Callable[[str, bool], str] = lambda _host, _has_login: "http"
) -> tuple[str, ...]:
    """Parse the addresses of a cluster's nodes, and return them as `SCHEME://HOST:PORT[/PATH]` without duplicates.

    `addresses` is one string or several, and each string may list several addresses. For an address without a
    scheme, `default_scheme` gets the host and whether the address has a login. To connect to the result, pass
    `Credentials.default_scheme`. PATH is the prefix that a reverse proxy strips, and is returned without a final slash.
    Raise InvalidEndpoint if an address is invalid or none is given, and TypeError if an address is not a string.
    """
    found: dict[str, None] = {}
    for text in as_address_list(addresses):
        if not isinstance(text, str):
            raise TypeError(f"An address must be a str, such as 'http://127.0.0.1:7001', not {type(text).__name__}.")
        if is_bare_path(path := text.strip(_PADDING)):
            problem = f"Invalid address {path!r}: a node is HOST:PORT, a proxy with a path is https://HOST/PATH"
            raise InvalidEndpoint(f"{problem}, and a local file is file:PATH", f"file:{path}")
        found |= dict.fromkeys(_parse_endpoint(part, default_scheme) for part in split_addresses(text))
    if not found:
        raise InvalidEndpoint("No address was given. Specify at least one HOST:PORT", "http://127.0.0.1:7001")
    return tuple(found)


def _parse_endpoint(text: str, default_scheme: Callable[[str, bool], str]) -> str:
    scheme, rest = text.split("://", 1) if "://" in text else (None, text)
    user, at, address = rest.rpartition("@")  # USER:PASSWORD for a proxy. Error messages must not show it.
    authority, slash, path = address.partition("/")
    try:
        if scheme is not None and scheme.lower() not in {"http", "https"}:
            raise InvalidSyntax(f"the address must be a URL that starts with https:// or http://, not {scheme}://")
        if any(sign in user for sign in "/?#"):
            raise InvalidSyntax("the characters / ? # in the password of a URL must be written as %2F %3F %23")
        if any(sign in address for sign in "?#%"):
            raise InvalidSyntax("the address must not have a query, a fragment or a percent sign")
        authority = _parse_authority(authority)
        scheme = scheme or default_scheme(host_of(f"//{authority}"), bool(at))
        return f"{scheme.lower()}://{user}{at}{authority}{_parse_base_path(slash + path)}"
    except InvalidSyntax as error:
        redacted = re.sub(r"(?<=[?#]).+", "...", text.replace(f"{user}{at}", "", 1))  # A query may contain a token.
        raise InvalidEndpoint(f"Invalid address {redacted!r}: {error.problem}", error.example) from None


def _parse_base_path(text: str) -> str:
    path = text.rstrip("/")
    if route := _NODE_ROUTE.search(path):
        raise InvalidSyntax(f"remove {route[0]} from the address, because the client adds the node's own paths")
    if not _BASE_PATH.fullmatch(path):
        raise InvalidSyntax(
            "each segment of the path must consist of letters, digits and - _ . ~ : + =, and must not be empty, . or .."
        )
    return path


def host_of(endpoint: str) -> str:
    """Return the host of a parsed endpoint. An IPv6 address has no brackets."""
    return urlsplit(endpoint).hostname or ""


def is_remote(host: str) -> bool:
    """Return whether a connection to this host may leave the machine."""
    address = HostPort(host, 0)
    return not (address.is_loopback or address.is_wildcard)


def base_path(endpoint: str) -> str:
    """Return the path of a parsed endpoint, such as `/kvstore`, or an empty string if it has none."""
    return urlsplit(endpoint).path


def is_behind_proxy(endpoints: Iterable[str]) -> bool:
    """Return whether a parsed endpoint has a path, in which case a client must not use the members' own addresses."""
    return any(map(base_path, endpoints))


def without_user(endpoint: str) -> str:
    """Return an endpoint URL without its user name and password, so that it is safe to display."""
    scheme, slashes, rest = endpoint.partition("://")
    return scheme + slashes + rest.rpartition("@")[2]


def _parse_authority(text: str) -> str:
    """Parse HOST:PORT, or HOST alone for the scheme's default port. IPv6 needs brackets only if it is ambiguous."""
    if text.count(":") < 2 or text.startswith("["):
        if ":" in text.rpartition("]")[2] or text.isdigit():
            return str(parse_address(text))
        return str(HostPort(parse_host(text), 0)).removesuffix(":0")
    host, _, port = text.rpartition(":")
    candidates: list[str] = []
    for candidate in (f"[{text}]", f"[{host}]:{port}"):
        with suppress(ValueError):
            candidates.append(_parse_authority(candidate))
    if len(candidates) == 1:
        return candidates[0]
    if candidates:
        raise InvalidSyntax(f"the IPv6 address is ambiguous, and must be {' or '.join(candidates)}")
    raise InvalidSyntax("the host must be an IPv6 address in brackets", "[::1]:7001")


def parse_host(text: str) -> str:
    """Parse a host name or an IP address. An IPv6 address must be in brackets, and is returned without them."""
    if text.startswith("[") and text.endswith("]"):
        try:
            return str(ipaddress.IPv6Address(text[1:-1]))
        except ValueError:
            raise InvalidSyntax("the host must have a valid IPv6 address inside the brackets", "[::1]") from None
    host = text.lower()
    if not 0 < len(host) <= HOST_CHARACTERS_MAX or not _HOST.issuperset(host):
        raise InvalidSyntax("the host must be a valid host name or IP address (IPv6 goes in brackets, like [::1])")
    return host


def host_name(host: str) -> str | None:
    """Return the lowercase name or address in a Host header, without port or brackets, or None if it is malformed."""
    try:
        return parse_host(_PORT_SUFFIX.sub("", host)).removesuffix(".")
    except ValueError:
        return None


def is_ip_address(name: str) -> bool:
    """Return whether a name from a Host header is an IP address without a zone."""
    try:
        ipaddress.ip_address(name)
    except ValueError:
        return False
    return "%" not in name


def parse_members(text: str) -> tuple[MemberAddress, ...]:
    """Parse a member list such as `n1=HOST:PORT,n2=HOST:PORT@zone`. Names and addresses must be unique."""
    members = tuple(_parse_member(part.strip()) for part in re.split("[,;]", text.removesuffix(";")))
    for field, values in (("name", [m.name for m in members]), ("address", [str(m.peer) for m in members])):
        for duplicate, count in sorted(item for item in Counter(values).items() if item[1] > 1):
            raise ValueError(f"the member list must have each {field} once, but {duplicate} appears {count} times")
    return members


def _parse_member(text: str) -> MemberAddress:
    name, equals, rest = map(str.strip, text.partition("="))
    address, at, zone = map(str.strip, rest.partition("@"))
    if not equals:
        raise ValueError(
            f"the members must be given as NAME=HOST:PORT or NAME=HOST:PORT@ZONE, separated by commas, not {text!r}"
        )
    try:
        peer = parse_address(address)
        return MemberAddress(parse_name(name), peer.host, peer.port, parse_zone(zone) if at else "")
    except ValueError as error:
        raise ValueError(f"{error} (the invalid member is {text!r})") from None
