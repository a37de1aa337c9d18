"""connect(): a client of the store at an address."""

from __future__ import annotations

import os
from collections.abc import Iterable

from kvstore.backends.arguments import to_seconds
from kvstore.backends.credentials import Credentials, File
from kvstore.backends.store import TIMEOUT_S
from kvstore.client.async_client import AsyncClient
from kvstore.client.stores import store_for_address
from kvstore.client.sync_client import Client
from kvstore.values import Consistency


def connect(
    endpoints: str | Iterable[str],
    *,
    timeout: float = TIMEOUT_S,
    consistency: Consistency | None = None,
    routing: bool = True,
    idempotent: bool = True,
    token: str | None = None,
    token_file: File | None = None,
    ca: File | None = None,
    cert: File | None = None,
    key: File | None = None,
) -> Client:
    """A client of the cluster whose nodes, or some of them, are at these addresses: `http://HOST:PORT`, or HOST:PORT.

    `file:PATH` gives the same client on a file, and `etcd://HOST,HOST` on etcd: see docs/engines.md.

    Usable at once and without `await`; `with` closes it. `async with kvstore.connect(...) as client` gives an
    AsyncClient. timeout: the deadline in seconds of calls that name none; consistency: their level, the cluster's
    default if None; routing: whether a call begins at the node that spares the others work (docs/client.md), once the
    client knows which that is, rather than at the first that answers.

    idempotent: whether strong writes bear a random Idempotency-Key, and are sent again when their answer is lost.
    Without it they take one round among the nodes in place of four, and a lost answer is OutcomeUnknown.

    token, or token_file: for nodes that ask for one. For `https://`, files in PEM: ca, the authorities to trust in
    place of the system's; cert and key, for nodes that ask for a certificate. What is None is taken from KVSTORE_TOKEN,
    KVSTORE_TOKEN_FILE, KVSTORE_CA, KVSTORE_CERT and KVSTORE_KEY. Files are read again when they change.

    Raises ValueError for an address that is none, or a file that is of no use. Nothing is sent yet.
    """
    credentials = Credentials.resolve(os.environ, token=token, token_file=token_file, ca=ca, cert=cert, key=key)
    store = store_for_address(
        endpoints, credentials, timeout_s=to_seconds("timeout", timeout), routing=routing, idempotent=idempotent
    )
    return Client(store, consistency=consistency)


def connect_async(
    endpoints: str | Iterable[str],
    *,
    timeout: float = TIMEOUT_S,
    consistency: Consistency | None = None,
    routing: bool = True,
    idempotent: bool = True,
    token: str | None = None,
    token_file: File | None = None,
    ca: File | None = None,
    cert: File | None = None,
    key: File | None = None,
) -> AsyncClient:
    """The same for code that awaits: to be used on one event loop, and closed with `async with` or close()."""
    credentials = Credentials.resolve(os.environ, token=token, token_file=token_file, ca=ca, cert=cert, key=key)
    store = store_for_address(
        endpoints, credentials, timeout_s=to_seconds("timeout", timeout), routing=routing, idempotent=idempotent
    )
    return AsyncClient(store, consistency=consistency)
