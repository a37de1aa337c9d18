"""Chooses the backend for an address.

- `http://HOST:PORT`, `https://HOST:PORT` or `HOST:PORT`: the nodes of a kvstore cluster
- `file:PATH`: a local file
- `etcd://HOST`, `etcds://HOST` or another scheme: an engine (see docs/guides/backends.md)

Each backend is imported only when it is needed, so that a program does not load both SQLite and the HTTP client.
"""

import os
from collections.abc import Iterable, Mapping
from urllib.parse import quote

from kvstore.api.isolation import store_variables
from kvstore.api.parsers.addresses import as_address_list, backend_kind, parse_endpoints, parse_file_address
from kvstore.backends.credentials import NO_CREDENTIALS, Credentials
from kvstore.backends.store import TIMEOUT_S, Store


def resolve_address(
    address: str | Iterable[str] | None, environ: Mapping[str, str], credentials: Credentials = NO_CREDENTIALS
) -> str | Iterable[str]:
    """Return the given address, or else that of the store which the commands would use in this environment.

    If a variable is used and is invalid, raise a ValueError that names it.
    """
    if address is not None:
        return address
    address = address_in(store_variables(environ))
    try:
        member_addresses(address, credentials)
    except ValueError as error:
        raise ValueError(f"KVSTORE_ENDPOINTS: {error}") from None
    return address


def address_in(variables: Mapping[str, str]) -> str:
    """Return the address that KVSTORE_ENDPOINTS or KVSTORE_FILE gives. Raise ValueError if they disagree."""
    if "KVSTORE_FILE" not in variables:
        return variables["KVSTORE_ENDPOINTS"]
    from kvstore.api.parsers.text_values import any_path  # noqa: PLC0415 - slow to import

    try:
        path = any_path(variables["KVSTORE_FILE"])
    except ValueError as error:
        raise ValueError(f"Invalid KVSTORE_FILE: {error}.") from None
    if str(path) == ":memory:":
        raise ValueError("Invalid KVSTORE_FILE: the value must be the path of a file on disk.")
    if (address := variables.get("KVSTORE_ENDPOINTS")) is None:
        return "file://" + quote(str(path.absolute()), errors="surrogateescape")
    if backend_kind(address) != "file" or os.path.abspath(parse_file_address(address)) != os.path.abspath(path):
        raise ValueError(
            "Conflicting variables: KVSTORE_FILE and KVSTORE_ENDPOINTS select different stores. "
            "Unset one of them, or pass an address."
        )
    return address


def resolve_follow_members(follow_members: bool | None, environ: Mapping[str, str]) -> bool:
    """Return the given option, or else KVSTORE_FOLLOW_MEMBERS, or else False. Raise an error for an invalid value."""
    if isinstance(follow_members, bool):
        return follow_members
    if follow_members is not None:
        raise TypeError(f"Invalid follow_members: it must be True or False, not {type(follow_members).__name__}.")
    if not (text := environ.get("KVSTORE_FOLLOW_MEMBERS")):
        return False
    from kvstore.api.parsers.text_values import strip_quotes, switch  # noqa: PLC0415 - slow to import

    try:
        return switch(strip_quotes(text) or "false")
    except ValueError as error:
        raise ValueError(f"Invalid KVSTORE_FOLLOW_MEMBERS {text!r}: {error}.") from None


def store_for_address(
    address: str | Iterable[str],
    credentials: Credentials = NO_CREDENTIALS,
    *,
    timeout_s: float = TIMEOUT_S,
    routing: bool = True,
    idempotent: bool = True,
    may_repeat: bool = False,
    retry: bool = True,
    follow_members: bool = False,
    is_bulk: bool = False,
) -> Store:
    """Create the backend for an address, without connecting to it.

    The options are those of the cluster backend. The other backends ignore options that do not apply to them. Raise
    ValueError if the address is invalid, and TypeError if it is not a string.
    """
    texts = as_address_list(address)
    if backend_kind(texts) == "file":
        from kvstore.backends.file.store import FileStore  # noqa: PLC0415

        return FileStore(parse_file_address(texts), timeout_s=timeout_s)
    if backend_kind(texts) == "engine":
        from kvstore.backends.engines.store import EngineStore  # noqa: PLC0415

        return EngineStore(texts, credentials, timeout_s, idempotent or may_repeat, retry)
    from kvstore.backends.cluster.store import HttpStore  # noqa: PLC0415

    return HttpStore(
        texts,
        credentials,
        timeout_s=timeout_s,
        routing=routing,
        idempotent=idempotent,
        may_repeat=may_repeat,
        retry=retry,
        follow_members=follow_members,
        is_bulk=is_bulk,
    )


def member_addresses(address: str | Iterable[str], credentials: Credentials = NO_CREDENTIALS) -> tuple[str, ...]:
    """Split an address into one address per node or engine member. Raise ValueError if the address is invalid."""
    texts = as_address_list(address)
    if backend_kind(texts) == "file":
        return (f"file:{parse_file_address(texts)}",)
    if backend_kind(texts) == "engine":
        from kvstore.backends.engines.address import resolve_engine  # noqa: PLC0415

        return resolve_engine(texts, credentials)[1].of_each_member()
    return parse_endpoints(texts, credentials.default_scheme)
