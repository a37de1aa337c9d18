"""Which store an address means.

http://HOST:PORT,...   https://...   HOST:PORT    the nodes of a cluster
file:PATH                                         a file of this machine
etcd://HOST,...        etcds://...                an engine, by its scheme (docs/engines.md)
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable
from typing import Literal
from urllib.parse import unquote

from kvstore.client.credentials import NOBODY, Credentials
from kvstore.client.over_http.store import HttpStore
from kvstore.client.store import TIMEOUT_S, Store

_AROUND = " \t\r\n\"'\ufeff"
_FILE = re.compile(r"file:(?!\d+(,|$))", re.IGNORECASE)  # file:7001 is a host of that name
_ENGINE = re.compile(r"(?!https?:)[a-z][a-z0-9+.-]*://", re.IGNORECASE)


def store_at(
    address: str | Iterable[str],
    credentials: Credentials = NOBODY,
    *,
    timeout_s: float = TIMEOUT_S,
    routing: bool = True,
    idempotent: bool = True,
    may_repeat: bool = False,
    is_patient: bool = True,
) -> Store:
    """The store there, of which nothing is touched yet. The options are HttpStore's; each store takes what it can use.

    Raises ValueError for an address that is none, TypeError for what is no text.
    """
    texts = _texts(address)
    if kind_of(texts) == "file":
        from kvstore.embedded.file_store import FileStore  # noqa: PLC0415 - only who opens a file pays for SQLite

        return FileStore(path_of(texts), timeout_s=timeout_s)
    if kind_of(texts) == "engine":
        from kvstore.engines.store import EngineStore  # noqa: PLC0415 - likewise

        return EngineStore(texts, credentials, timeout_s, idempotent or may_repeat, is_patient)
    return HttpStore(
        texts,
        credentials,
        timeout_s=timeout_s,
        routing=routing,
        idempotent=idempotent,
        may_repeat=may_repeat,
        is_patient=is_patient,
    )


def kind_of(address: str | Iterable[str]) -> Literal["cluster", "file", "engine"]:
    """By how the address begins; the rest is not checked."""
    first = str(next(iter(_texts(address)), "")).lstrip(_AROUND)
    return "file" if _FILE.match(first) else "engine" if _ENGINE.match(first) else "cluster"


def path_of(address: str | Iterable[str]) -> str:
    """Of `file:PATH`, or of a URL such as `file:///var/app.db`. Raises ValueError."""
    first, *others = _texts(address)
    if others:
        raise ValueError(f"{first!r} is a file, and stands alone; leave the other addresses out")
    path = first.strip(_AROUND)[len("file:") :]
    return os.path.expanduser(unquote(re.sub("^//(localhost(?=/))?", "", path)) if path.startswith("//") else path)


def _texts(address: str | Iterable[str]) -> list[str]:
    return list(address) if isinstance(address, Iterable) and not isinstance(address, str | bytes) else [address]
