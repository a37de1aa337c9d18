"""Helps the backends to release locks that may be held although no caller uses them.

A lock is orphaned if the response to its acquisition was lost, or if its release failed. Its lease does not end during
an outage, because a cluster and etcd both restart all leases when they recover. The client therefore keeps trying to
release the lock until the store responds, however long that takes (see scheduling/cleanups.py).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager

from kvstore.api.failures.outages import WRITE_OUTAGES
from kvstore.errors import KvstoreError, OutcomeUnknown

_KEEPS_TRYING = "The client keeps trying to release it. If the client is closed first, wait for the lease to expire."
ACQUIRE_UNKNOWN = f"The lock may have been granted. {_KEEPS_TRYING} It is safe to acquire the lock again."
RELEASE_UNKNOWN = f"The lock may still be held. {_KEEPS_TRYING}"


@contextmanager
def advising(advice: str) -> Iterator[None]:
    """Replace the advice in an OutcomeUnknown, which is meant for the write of a key, with advice about a lock."""
    try:
        yield
    except OutcomeUnknown as error:
        cause = error.detail.partition(". ")[0].removesuffix(".")
        raise OutcomeUnknown(f"{cause}. {advice}", code=error.code, status=error.status, **error.fields) from error


async def try_release(release: Callable[[], Awaitable[None]]) -> bool:
    """Make one attempt to give up a lock or a place in its queue. Return False if a later attempt may succeed."""
    try:
        await release()
    except KvstoreError as error:
        return not isinstance(error, WRITE_OUTAGES)
    return True
