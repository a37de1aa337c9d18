"""Parses an address of the form `NAME://[USER:PASSWORD@]HOST[:PORT],...`, and finds the engine that NAME refers to."""

import os
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from importlib.metadata import EntryPoint, entry_points
from urllib.parse import quote, unquote, urlsplit

from kvstore.api.parsers.addresses import InvalidEndpoint, parse_endpoints
from kvstore.backends.credentials import Credentials
from kvstore.backends.engines.engine import Engine

ENTRY_POINT_GROUP = "kvstore.engines"
"""The entry point group in which packages register engines. The name of an entry point is the engine's URL scheme."""
_ETCD = EntryPoint("etcd", "kvstore.backends.engines.etcd:Etcd", ENTRY_POINT_GROUP)
_SCHEME = re.compile(r"([a-z][a-z0-9+.-]*)://", re.IGNORECASE)
_TRANSPORTS = {"": None, "s": "https", "+https": "https", "+http": "http"}
"""Maps the suffix of a URL scheme, such as the `s` in `etcds://`, to a transport. None selects the default."""


@dataclass(frozen=True)
class Address:
    """The parsed connection settings that the constructor of an engine class receives."""

    name: str
    """The name under which the engine is registered, such as "etcd". It is the URL scheme without a TLS suffix."""
    members: tuple[tuple[str, int | None], ...]
    """The host and port of each member, in the order given. The port is None if the engine's default should be used."""
    has_tls: bool
    """True if the engine must connect with TLS."""
    credentials: Credentials
    """The client's TLS settings. Call `credentials.context()` to get the SSL context.

    The credentials may also contain an access token for a kvstore cluster. An engine must not use or send that token.
    """
    user: str = ""
    """The percent-decoded user name from the address, or an empty string if the address has none."""
    password: str = field(default="", repr=False)
    """The percent-decoded password from the address, or an empty string if the address has none."""

    def of_each_member(self) -> tuple[str, ...]:
        """Format a separate address for each member of the engine.

        Returns:
            One URL per member. The URLs include the user name and the password, so do not log them.
        """
        suffix = "s" if self.has_tls else "+http" if _needs_tls_by_default(self) else ""
        login = f"{quote(self.user, safe='')}:{quote(self.password, safe='')}@" if self.user else ""
        hosts = ((f"[{host}]" if ":" in host else host) + (f":{port}" if port else "") for host, port in self.members)
        return tuple(f"{self.name}{suffix}://{login}{host}" for host in hosts)


def resolve_engine(texts: Sequence[str], credentials: Credentials) -> tuple[Callable[[Address], Engine], Address]:
    """Parse an engine address, and return the engine's class and the Address to construct it with.

    Raise ValueError or TypeError if the address or the TLS settings are invalid, or if the engine is not installed.
    """
    text = ",".join(texts)
    scheme, *others = dict.fromkeys(map(str.lower, _SCHEME.findall(text)))
    entry, transport = _find_entry_point(scheme)
    if others:
        raise ValueError(f"Invalid address: it mixes {scheme}:// and {others[0]}://. List the members of one store.")
    try:
        urls = [*map(urlsplit, parse_endpoints(_SCHEME.sub(",", text)))]
        if path := next((url.path for url in urls if url.path), None):
            raise ValueError(f"the address of an engine must not have a path, but it has {path}")
    except ValueError as error:
        raise ValueError(_invalid_address_message(scheme, text, error)) from None
    login = next((url for url in urls if url.username), urls[0])
    members = tuple((url.hostname or "", url.port) for url in urls)
    user = unquote(login.username or "")
    password = unquote(login.password or "")
    address = Address(entry.name, members, transport == "https", credentials, user, password)
    if transport is None:
        address = replace(address, has_tls=_needs_tls_by_default(address))
    if address.has_tls:
        credentials.context()
    return entry.load(), address


def _needs_tls_by_default(address: Address) -> bool:
    """Return whether an address uses TLS if its scheme has no suffix. An engine's only secret is its login."""
    has_login = bool(address.user or address.password or (address.name == _ETCD.name and os.getenv("ETCDCTL_USER")))
    credentials = replace(address.credentials, token="", token_file="")
    return any(credentials.default_scheme(host, has_login) == "https" for host, _ in address.members)


def _find_entry_point(scheme: str) -> tuple[EntryPoint, str | None]:
    entries = [_ETCD, *entry_points(group=ENTRY_POINT_GROUP)]
    for suffix, transport in _TRANSPORTS.items():
        for entry in entries:
            if scheme == entry.name + suffix:
                return entry, transport
    known = ", ".join(f"{entry.name}://" for entry in entries)
    raise ValueError(
        f"Unknown address scheme {scheme}://: no engine with that name is installed. "
        f"Use https:// or http:// for a kvstore cluster, {known} for an engine, or file: for a file."
    )


def _invalid_address_message(scheme: str, text: str, error: ValueError) -> str:
    if "@" in text:  # The parser's message could reveal part of the password.
        return (
            f"Invalid address. Use the form {scheme}://USER:PASSWORD@HOST:PORT, and percent-encode "
            "special characters in the password (for example %2C for a comma)."
        )
    # Leave out the parser's example, which is the address of a kvstore node.
    problem = error.problem if isinstance(error, InvalidEndpoint) else f"Invalid address: {error}"
    return f"{problem}. A complete address has the form {scheme}://HOST:PORT,HOST:PORT."
