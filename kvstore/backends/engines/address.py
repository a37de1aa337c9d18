"""`NAME://[USER:PASSWORD@]HOST[:PORT],...`: which engine that is, and where."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from importlib.metadata import EntryPoint, entry_points
from urllib.parse import quote, unquote, urlsplit

from kvstore.api.addresses import parse_endpoints
from kvstore.backends.credentials import Credentials
from kvstore.backends.engines.engine import Engine

ENTRY_POINT_GROUP = "kvstore.engines"
_ETCD = EntryPoint("etcd", "kvstore.backends.engines.etcd:Etcd", ENTRY_POINT_GROUP)
_SCHEME = re.compile(r"([a-z][a-z0-9+.-]*)://", re.IGNORECASE)
_TRANSPORTS = {"": None, "s": "https", "+https": "https", "+http": "http"}
"""By what stands behind the engine's name."""


@dataclass(frozen=True)
class Address:
    """What an engine is made of."""

    name: str
    members: tuple[tuple[str, int | None], ...]
    """Host, and port where one was given."""
    has_tls: bool
    credentials: Credentials
    """Its context() is for TLS. Its token is a kvstore cluster's, and no engine's business."""
    user: str = ""
    password: str = field(default="", repr=False)

    def of_each_member(self) -> tuple[str, ...]:
        """As text again, with user and password."""
        suffix = "s" if self.has_tls else "" if self.credentials.scheme == "http" else "+http"
        login = f"{quote(self.user, safe='')}:{quote(self.password, safe='')}@" if self.user else ""
        hosts = ((f"[{host}]" if ":" in host else host) + (f":{port}" if port else "") for host, port in self.members)
        return tuple(f"{self.name}{suffix}://{login}{host}" for host in hosts)


def resolve_engine(texts: Sequence[str], credentials: Credentials) -> tuple[Callable[[Address], Engine], Address]:
    """What makes the engine, and of what. Raises ValueError, TypeError."""
    text = ",".join(texts)
    scheme, *others = dict.fromkeys(map(str.lower, _SCHEME.findall(text)))
    entry, transport = _find_entry_point(scheme)
    if others:
        raise ValueError(f"{scheme}:// and {others[0]}:// are different stores; name the members of one")
    transport = transport or credentials.scheme
    try:
        urls = [*map(urlsplit, parse_endpoints(_SCHEME.sub("", text)))]
    except ValueError as error:
        raise ValueError(_invalid_address_message(scheme, text, error)) from None
    if transport == "https":
        credentials.context()
    login = next((url for url in urls if url.username), urls[0])
    members = tuple((url.hostname or "", url.port) for url in urls)
    user = unquote(login.username or "")
    password = unquote(login.password or "")
    return entry.load(), Address(entry.name, members, transport == "https", credentials, user, password)


def _find_entry_point(scheme: str) -> tuple[EntryPoint, str | None]:
    entries = [_ETCD, *entry_points(group=ENTRY_POINT_GROUP)]
    for suffix, transport in _TRANSPORTS.items():
        for entry in entries:
            if scheme == entry.name + suffix:
                return entry, transport
    known = ", ".join(f"{entry.name}://" for entry in entries)
    raise ValueError(f"no engine for {scheme}:// is installed; write https:// or http:// for nodes, {known} or file:")


def _invalid_address_message(scheme: str, text: str, error: ValueError) -> str:
    if "@" in text:  # the fault may quote a piece of the password
        return f"that is no address; write {scheme}://USER:PASSWORD@HOST:PORT, the password's signs as %2C %2F %20 ..."
    return str(error).replace("http://", f"{scheme}://").partition(", such as")[0]
