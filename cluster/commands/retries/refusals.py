"""The reasons for which a write cannot be made safe to retry, or a retry cannot get its first outcome."""

from enum import Enum
from typing import Any

Reason = Enum(
    "Reason",
    "WEAK_WRITE LOCAL_WRITE NO_RECORD DELETE_NEEDS_SPACE TOO_OLD ID_FORGOTTEN CLOCK_AHEAD UUID_AHEAD UUID_FAR_AHEAD "
    "OTHER_SECRET OTHER_REQUEST RUNNING INTERRUPTED NOT_REPLICATED KEYS_REMAIN SESSION_UNREAD ERASED ERASURE_UNKNOWN "
    "CHANGE_UNKNOWN",
)


class RetryRefused(Exception):
    """This attempt was not applied, but an earlier one may have been. The HTTP server puts `facts` into a message."""

    def __init__(self, reason: Reason, *facts: Any) -> None:
        self.reason = reason
        self.facts = facts


class NoRecord(Exception):
    """No request with this idempotency key has been recorded."""


class RecordUnreadable(Exception):
    """The idempotency record could not be read from a quorum."""
