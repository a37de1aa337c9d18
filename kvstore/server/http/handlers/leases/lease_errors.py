"""The error messages of locks and of elections, which share their handlers and their error codes."""

from collections.abc import Callable
from dataclasses import dataclass

from kvstore.api.failures.error_mapping import lock_held_error, lock_lost_error
from kvstore.cluster.model.locks.outcomes import LockBusy
from kvstore.errors import LockHeld
from kvstore.server.http.responses.problems import Problem


@dataclass(frozen=True, slots=True)
class LeaseMessages:
    """The messages that differ between a lock and an election."""

    held: Callable[[LockHeld, int], str]
    """Explains why a request with the given number of permits was not granted."""
    queue: str
    """What a request achieves with `wait`."""
    lost: str
    """The message for a token that does not hold the lease."""
    not_held: str
    grant_unknown: str
    """The advice after a request for the lease with an unknown outcome. `{ttl}` stands for the lease's duration."""
    release_unknown: str
    """The advice after a release with an unknown outcome."""

    def held_problem(self, outcome: LockBusy, permits: int, *, has_waited: bool) -> Problem:
        """Build the 409 response for a lease that another client holds."""
        error = lock_held_error(outcome.owner, outcome.permits, permits, outcome.retry_after_s)
        retry_after_s = error.fields["retry_after"]
        alternative = "allow a longer `wait`" if has_waited else f"set `wait` to {self.queue}"
        waited = " The request's `wait` has run out." if has_waited else ""
        return Problem(
            "lock-held",
            f"{self.held(error, permits)}{waited} Retry in {retry_after_s} s, or {alternative}.",
            headers=f"Retry-After: {retry_after_s}\r\n",
            holder=outcome.owner,
            permits=outcome.permits,
            retry_after_s=retry_after_s,
        )


def _election_held(error: LockHeld, permits: int) -> str:
    if error.fields["permits"] != permits:
        reason = f"this name is in use as a semaphore with {error.fields['permits']} permits"
    elif error.holder:
        reason = "another candidate is the leader"
    else:
        reason = "candidates that started waiting earlier come first"
    return f"Not elected: {reason}."


LOCK_MESSAGES = LeaseMessages(
    held=lambda error, _permits: error.detail,
    queue="queue for the lock",
    lost=lock_lost_error().detail,
    not_held="Not held: the lock has no holder.",
    grant_unknown=(
        "The lock may have been granted, or may still be. No client received the token, so such a grant is released "
        "when its lease of {ttl} expires. It is safe to retry."
    ),
    release_unknown=(
        "The lock may have been released, or may still be. It is safe to release it again; a lock-lost error then "
        "means that it is already released."
    ),
)
ELECTION_MESSAGES = LeaseMessages(
    held=_election_held,
    queue="queue as a candidate",
    lost=(
        "Leadership lost: this token does not belong to the current leader. The leader resigned, was removed by an "
        "operator, was replaced after its lease expired, or never had this token. Nothing was changed. Stop acting as "
        "the leader, and campaign again."
    ),
    not_held="No leader: the election has no leader at the moment.",
    grant_unknown=(
        "This candidate may have been elected, or may still be. No client received the token, so such a term ends "
        "when its lease of {ttl} expires. It is safe to retry."
    ),
    release_unknown=(
        "The resignation may have taken effect, or may still do so. It is safe to resign again; status 410 then means "
        "that the term has already ended."
    ),
)
