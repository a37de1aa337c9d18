"""HOST:PORT, the endpoints of a client and the list of members, as people write them.

Raises ValueError whose text says what would be right; it stands behind the text that was wrong.
"""

from __future__ import annotations

import ipaddress
import os
import re
import sys
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from typing import Literal
from urllib.parse import unquote

NAME_CHARACTERS_MAX = 63
"""As a label of a host name: short enough for a header that lists a few of them."""
HOST_CHARACTERS_MAX = 253
"""The longest host name that DNS knows."""

_NAME_FIRST = frozenset("abcdefghijklmnopqrstuvwxyz0123456789")
_NAME_REST = _NAME_FIRST | frozenset(".-")
_HOST = _NAME_REST | frozenset("_")

_ENDPOINT_SEPARATOR = re.compile(r"[,\s]+")
_QUOTES_AND_BOM = "\"'\ufeff"
"""What a file of settings leaves around a value: quotes, and a byte order mark."""
_PADDING = " \t\r\n\"'\ufeff"
_FILE = re.compile(r"file:(?!\d+(,|$))", re.IGNORECASE)  # file:7001 is a host of that name
_ENGINE = re.compile(r"(?!https?:)[a-z][a-z0-9+.-]*://", re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class HostPort:
    """A host, by name or number, and a TCP port."""

    host: str
    """Lower case, IPv6 without its brackets."""
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    @property
    def is_loopback(self) -> bool:
        """Whether only this machine can reach it. A name other than localhost may point anywhere, so: no."""
        if self.host == "localhost" or self.host.endswith(".localhost"):
            return True
        try:
            return ipaddress.ip_address(self.host).is_loopback
        except ValueError:
            return False

    @property
    def is_wildcard(self) -> bool:
        """Whether it stands for all addresses of this machine, to listen on."""
        return self.host in {"0.0.0.0", "::"}


@dataclass(frozen=True, slots=True)
class MemberAddress:
    """A member of the first topology: where its peers reach it and where it stands."""

    name: str
    host: str
    port: int
    zone: str = ""
    """Empty when zones are not used."""

    @property
    def peer(self) -> HostPort:
        """Where its peers reach it."""
        return HostPort(self.host, self.port)


def parse_name(text: str) -> str:
    """The name of a node, a cluster or a zone."""
    if 0 < len(text) <= NAME_CHARACTERS_MAX and text[0] in _NAME_FIRST and _NAME_REST.issuperset(text):
        return text
    raise ValueError("1 to 63 of a-z, 0-9, '.' and '-', beginning with a letter or digit")


def parse_address(text: str, port_min: int = 1) -> HostPort:
    """HOST:PORT, an IPv6 host in brackets."""
    host, colon, port = text.rpartition(":")
    if not colon or not (port.isascii() and port.isdigit() and len(port) <= 5 and port_min <= int(port) <= 65535):
        raise ValueError(f"HOST:PORT with a port from {port_min} to 65535, such as 127.0.0.1:7001")
    return HostPort(parse_host(host), int(port))


def backend_kind(address: str | Iterable[str]) -> Literal["cluster", "file", "engine"]:
    """By how the address begins; the rest is not checked."""
    first = str(next(iter(as_address_list(address)), "")).lstrip(_PADDING)
    return "file" if _FILE.match(first) else "engine" if _ENGINE.match(first) else "cluster"


def parse_file_address(address: str | Iterable[str]) -> str:
    """Of `file:PATH`, or of a URL such as `file:///var/app.db`. Raises ValueError."""
    first, *others = as_address_list(address)
    if others:
        raise ValueError(f"{first!r} is a file, and stands alone; leave the other addresses out")
    path = first.strip(_PADDING)[len("file:") :]
    if path in ("", "//", ":memory:"):
        raise ValueError(f"{first!r} names no file; write file:PATH, such as file:app.db")
    if path.startswith("//"):
        path = unquote(re.sub("^//(localhost(?=/))?", "", path))
        if sys.platform == "win32":
            path = re.sub("^/(?=[A-Za-z]:)", "", path)  # file:///C:/app.db
    return os.path.expanduser(path)


def as_address_list(address: str | Iterable[str]) -> list[str]:
    """One, or several."""
    return list(address) if isinstance(address, Iterable) and not isinstance(address, str | bytes) else [address]


def parse_endpoints(addresses: str | Iterable[str], scheme: str = "http") -> tuple[str, ...]:
    """Where a client finds nodes, each once, as `http://HOST:PORT`: of a text with commas, or of several texts.

    scheme: of those that name none. Raises ValueError where one is no address, or none is left; TypeError for
    what is no text.
    """
    found: dict[str, None] = {}
    for text in as_address_list(addresses):
        if not isinstance(text, str):
            raise TypeError(f"a node's address is text, such as 'http://127.0.0.1:7001', not {type(text).__name__}")
        parts = (part.strip(_QUOTES_AND_BOM) for part in _ENDPOINT_SEPARATOR.split(text))
        found |= dict.fromkeys(_parse_endpoint(part, scheme) for part in parts if part)
    if not found:
        raise ValueError("no node's address was given; write http://HOST:PORT, such as http://127.0.0.1:7001")
    return tuple(found)


def _parse_endpoint(text: str, scheme: str) -> str:
    scheme, rest = text.split("://", 1) if "://" in text else (scheme, text)
    user, at, address = rest.rpartition("@")  # for a proxy that asks for it; not shown, for a password may stand there
    authority, _, path = address.partition("/")
    try:
        if scheme.lower() not in {"http", "https"}:
            raise ValueError(f"https:// or http:// before the host, not {scheme}://")
        if any(sign in user for sign in "/?#"):
            raise ValueError("the signs / ? # of a password as %2F %3F %23")
        if path.strip("/") or any(sign in address for sign in "?#%"):
            raise ValueError("http://HOST:PORT and no path, query, fragment or percent sign")
        return f"{scheme.lower()}://{user}{at}{_parse_authority(authority)}"
    except ValueError as error:
        shown = re.sub(r"(?<=[?#]).+", "...", text.replace(f"{user}{at}", "", 1))  # a query may hold a token
        raise ValueError(f"{shown!r} is no node's address; write {error}") from None


def without_user(endpoint: str) -> str:
    """The same endpoint, to be shown."""
    scheme, slashes, rest = endpoint.partition("://")
    return scheme + slashes + rest.rpartition("@")[2]


def _parse_authority(text: str) -> str:
    """HOST:PORT, or HOST for the port of its scheme. IPv6 may lack its brackets where that leaves one reading."""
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
    raise ValueError(" or ".join(candidates) or "an IPv6 address in brackets, such as [::1]:7001")


def parse_host(text: str) -> str:
    """A host name or an IP address; IPv6 in brackets, which the result goes without."""
    if text.startswith("[") and text.endswith("]"):
        try:
            return str(ipaddress.IPv6Address(text[1:-1]))
        except ValueError:
            raise ValueError("an IPv6 address in the brackets, such as [::1]") from None
    host = text.lower()
    if not 0 < len(host) <= HOST_CHARACTERS_MAX or not _HOST.issuperset(host):
        raise ValueError("a host name or an IP address, IPv6 in brackets ([::1]), and a port behind it")
    return host


def parse_members(text: str) -> tuple[MemberAddress, ...]:
    """`n1=HOST:PORT,n2=HOST:PORT@zone,...`: each name and each address once."""
    members = tuple(_parse_member(part.strip()) for part in text.split(","))
    for what, seen in (("name", [m.name for m in members]), ("address", [str(m.peer) for m in members])):
        for one in sorted({one for one in seen if seen.count(one) > 1}):
            raise ValueError(f"each {what} once; {one} stands there {seen.count(one)} times")
    return members


def _parse_member(text: str) -> MemberAddress:
    name, equals, rest = map(str.strip, text.partition("="))
    address, at, zone = map(str.strip, rest.partition("@"))
    if not equals:
        raise ValueError(f"NAME=HOST:PORT or NAME=HOST:PORT@ZONE for each member, joined by commas; not {text!r}")
    try:
        peer = parse_address(address)
        return MemberAddress(parse_name(name), peer.host, peer.port, parse_name(zone) if at else "")
    except ValueError as error:
        raise ValueError(f"{error}; not {text!r}") from None
