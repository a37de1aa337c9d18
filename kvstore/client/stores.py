"""Which store an address means.

http://HOST:PORT,...   https://...   HOST:PORT    the nodes of a cluster
file:PATH                                         a file of this machine
etcd://HOST,...        etcds://...                an engine, by its scheme (docs/engines.md)
"""

from __future__ import annotations

from collections.abc import Iterable

from kvstore.api.addresses import as_address_list, backend_kind, parse_endpoints, parse_file_address
from kvstore.backends.credentials import NO_CREDENTIALS, Credentials
from kvstore.backends.store import TIMEOUT_S, Store


def store_for_address(
    address: str | Iterable[str],
    credentials: Credentials = NO_CREDENTIALS,
    *,
    timeout_s: float = TIMEOUT_S,
    routing: bool = True,
    idempotent: bool = True,
    may_repeat: bool = False,
    retry: bool = True,
) -> Store:
    """The store there, of which nothing is touched yet. The options are HttpStore's; each store takes what it can use.

    Raises ValueError for an address that is none, TypeError for what is no text.
    """
    texts = as_address_list(address)
    if backend_kind(texts) == "file":
        from kvstore.backends.file.store import FileStore  # noqa: PLC0415 - only who opens a file pays for SQLite

        return FileStore(parse_file_address(texts), timeout_s=timeout_s)
    if backend_kind(texts) == "engine":
        from kvstore.backends.engines.store import EngineStore  # noqa: PLC0415 - likewise

        return EngineStore(texts, credentials, timeout_s, idempotent or may_repeat, retry)
    from kvstore.backends.cluster.store import HttpStore  # noqa: PLC0415 - a file needs no HTTP client

    return HttpStore(
        texts,
        credentials,
        timeout_s=timeout_s,
        routing=routing,
        idempotent=idempotent,
        may_repeat=may_repeat,
        retry=retry,
    )


def member_addresses(address: str | Iterable[str], credentials: Credentials = NO_CREDENTIALS) -> tuple[str, ...]:
    """An address for each node or member that it names, which leads to that one only. Raises ValueError."""
    texts = as_address_list(address)
    if backend_kind(texts) == "file":
        return (f"file:{parse_file_address(texts)}",)
    if backend_kind(texts) == "engine":
        from kvstore.backends.engines.address import resolve_engine  # noqa: PLC0415

        return resolve_engine(texts, credentials)[1].of_each_member()
    return parse_endpoints(texts, credentials.scheme)
