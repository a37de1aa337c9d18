"""Sends the requests of the `lock` and `elect` commands.

An election is a lock under another name: the leader is the lock's holder, and the term is the fencing token. Several
functions take a `subject`, which is LOCK or LEADERSHIP and precedes the lock's name in messages.
"""

import os
from collections.abc import Awaitable
from typing import TYPE_CHECKING, Literal

from kvstore.cli.common.connect import with_store
from kvstore.cli.common.errors import CommandFailed, ExitCode
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.locks.options import default_owner, read_token
from kvstore.cli.common.terminal.output import escape_unprintable, show_fields
from kvstore.errors import LockHeld

if TYPE_CHECKING:
    from kvstore.backends.store import Store
    from kvstore.values import LockInfo, LockLease

LOCK = "the lock"
LEADERSHIP = "the leadership of"


def acquire_lease(
    options: CliOptions, subject: str, name: str, owner: str | None, *, ttl: float, wait: float, permits: int
) -> LockLease:
    """Acquire a lock and return its lease. Raises CommandFailed if the lock is still held after `wait` seconds."""
    # The default owner is the parent process, because this process exits as soon as it has printed the lease.
    owner = default_owner(os.getppid()) if owner is None else owner

    def acquire(store: Store) -> Awaitable[LockLease]:
        return store.acquire(name, owner=owner, ttl_s=ttl, wait_s=wait, permits=permits, timeout_s=options.timeout)

    try:
        return with_store(options, acquire, f"acquiring {subject} {escape_unprintable(name)!r} for {ttl:g} s")
    except LockHeld as error:
        raise lock_held_error(name, subject, error, wait) from error


def renew_or_release(
    options: CliOptions, result_field: Literal["renewed", "released", "resigned"], subject: str, name: str, token: str
) -> None:
    """Renew a lock's lease if `result_field` is "renewed", and release the lock otherwise.

    On success, print a result such as `renewed: true`.
    """
    action = "renewing" if result_field == "renewed" else "releasing"
    lock_token = read_token(token)

    async def send(store: Store) -> None:
        request = store.renew if result_field == "renewed" else store.release
        await request(name, lock_token, timeout_s=options.timeout)

    with_store(options, send, f"{action} {subject} {escape_unprintable(name)!r}")
    show_fields({"name": name, result_field: True}, options.output)


def fetch_held_lock(options: CliOptions, subject: str, name: str) -> LockInfo:
    """Return a lock's holder, lease and waiters. Raises CommandFailed if nobody holds the lock."""
    info = with_store(options, lambda store: store.lock_info(name, timeout_s=options.timeout))
    if info is None:
        raise CommandFailed(f"Not found: nobody holds {subject} {escape_unprintable(name)!r}", ExitCode.NOT_FOUND)
    return info


def lock_held_error(name: str, subject: str, error: LockHeld, waited_s: float) -> CommandFailed:
    """Return the error for a lock that could not be acquired. It names the holder and says when the lease ends."""
    holder = escape_unprintable(error.holder) if error.holder else "another client"
    expiry = ""
    if error.retry_after is not None:
        expiry = f"; unless the lease is renewed, it may be free in {error.retry_after:.0f} s"
    hint = f"gave up after waiting {waited_s:g} s" if waited_s else "to wait for it, add --wait 30s"
    return CommandFailed(
        f"{subject.capitalize()} {escape_unprintable(name)!r} is held by {holder}{expiry} ({hint})",
        ExitCode.CONDITION_FAILED,
    )


def format_seconds(seconds: float) -> str:
    """Format a number of seconds as a duration, such as "10s" or "1.5s"."""
    return f"{seconds:g}s"
