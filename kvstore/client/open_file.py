"""The functions that create a client for a local file, which the processes of one host share without a server.

The guarantees are described in docs/guides/local-file.md.
"""

import os

from kvstore.backends.arguments import to_seconds
from kvstore.backends.file.store import FileStore
from kvstore.backends.store import TIMEOUT_S
from kvstore.client.async_client import AsyncClient
from kvstore.client.sync.client import Client
from kvstore.values import Consistency, Duration

__all__ = ["open", "open_async"]


def open(
    path: str | os.PathLike[str], *, timeout: Duration = TIMEOUT_S, consistency: Consistency | None = None
) -> Client:
    """Create a client that stores its data in a local file, without a server.

    Any number of processes on this host can use the file at the same time. `async with kvstore.open(...) as db` gives
    an `AsyncClient` instead of a `Client`.

    Args:
        path: The path of the database file. The first call on the client creates the file if it does not exist.
        timeout: The default time limit of each call in seconds.
        consistency: The default consistency level of each call, which is "strong" if omitted. On a local file, all
            consistency levels give the same guarantees.

    Returns:
        A synchronous client, which any number of threads can share.
    """
    return Client(FileStore(path, timeout_s=to_seconds("timeout", timeout)), consistency=consistency)


def open_async(
    path: str | os.PathLike[str], *, timeout: Duration = TIMEOUT_S, consistency: Consistency | None = None
) -> AsyncClient:
    """Create an asynchronous client that stores its data in a local file, without a server.

    Any number of processes on this host can use the file at the same time.

    Args:
        path: The path of the database file. The first call on the client creates the file if it does not exist.
        timeout: The default time limit of each call in seconds.
        consistency: The default consistency level of each call, which is "strong" if omitted. On a local file, all
            consistency levels give the same guarantees.

    Returns:
        An asynchronous client, for use on one event loop at a time.
    """
    return AsyncClient(FileStore(path, timeout_s=to_seconds("timeout", timeout)), consistency=consistency)
