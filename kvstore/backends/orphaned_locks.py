"""Helps the backends to release locks that may be held although no caller uses them.

A lock is orphaned if the response to its acquisition was lost, or if its release failed. Its lease does not end during
an outage, because a cluster and etcd both restart all leases when they recover. The client therefore keeps trying to
release the lock until the store responds, however long that takes (see scheduling/cleanups.py).
"""

from collections.abc import Awaitable, Callable

from kvstore.api.failures.outages import WRITE_OUTAGES
from kvstore.errors import KvstoreError, OutcomeUnknown


class LockAdvice:
    """A context manager that replaces the advice in an OutcomeUnknown, which is meant for the write of a key."""

    def __init__(self, advice: str) -> None:
        self._advice = advice

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if isinstance(error, OutcomeUnknown):
            cause = error.detail.partition(". ")[0].removesuffix(".")
            detail = f"{cause}. {self._advice}"
            raise OutcomeUnknown(detail, code=error.code, status=error.status, **error.fields) from error


_KEEPS_TRYING = "The client keeps trying to release it. If the client is closed first, wait for the lease to expire."
ACQUIRE_ADVICE = LockAdvice(f"The lock may have been granted. {_KEEPS_TRYING} It is safe to acquire the lock again.")
RELEASE_ADVICE = LockAdvice(f"The lock may still be held. {_KEEPS_TRYING}")


async def try_release(release: Callable[[], Awaitable[None]]) -> bool:
    """Make one attempt to give up a lock or a place in its queue. Return False if a later attempt may succeed."""
    try:
        await release()
    except KvstoreError as error:
        return not isinstance(error, WRITE_OUTAGES)
    return True
