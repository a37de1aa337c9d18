"""Derives the connection limits from the process's limit on open files, and raises that limit if possible."""

import contextlib
import resource
import sys

import structlog

from kvstore.server.http.handlers.streams.event_stream import WATCHERS_MAX

FILES_KEPT_FREE = 192
"""The file descriptors that clients cannot use, because the database, peers, logs and listening sockets need them."""

log = structlog.get_logger()


def raise_open_file_limit(connections: int) -> None:
    """Raise the process's soft limit on open files, as far as allowed, to fit the connections and all watches."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    target = connections + WATCHERS_MAX + FILES_KEPT_FREE
    if hard != resource.RLIM_INFINITY:
        target = min(target, hard)
    # macOS starts with 256 files and reports no hard limit, but refuses more than kern.maxfilesperproc.
    while soft != resource.RLIM_INFINITY and soft < target:
        with contextlib.suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (target, hard))
            return
        target //= 2


def sockets_max() -> int:
    """Return how many client sockets the process's limit on open files allows."""
    files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return sys.maxsize if files == resource.RLIM_INFINITY else max(1, files - FILES_KEPT_FREE)


def connections_max(configured: int) -> int:
    """Return the configured connection limit. Lower it and log a warning if the limit on open files is too small."""
    possible = sockets_max()
    if configured <= possible:
        return configured
    log.warning(
        "open file limit is too low, so fewer connections than configured are allowed",
        wanted=configured,
        possible=possible,
        raise_with="ulimit -n",
    )
    return possible
