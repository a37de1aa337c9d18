"""The retry logic of update(), which the synchronous and the asynchronous client share."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from kvstore.api.failures.retry_advice import RETRY_ONLY_IF_HARMLESS
from kvstore.backends.arguments import JSON_CONTENT_TYPE, to_bytes, to_json_bytes, to_seconds
from kvstore.errors import OutcomeUnknown, VersionMismatch
from kvstore.process.forks import this_process
from kvstore.process.unpatched import monotonic
from kvstore.scheduling.blocking_call import forked_during_call
from kvstore.values import Data, Duration, Value
from kvstore.values.pydantic_models import PydanticModel
from kvstore.values.pydantic_types import is_model_class

UpdateFunction = Callable[[Value | None], Data | PydanticModel | None]
"""Receives the current value of a key, or None if there is none. Returns the new value, or None for no change."""
UPDATE_TIMEOUT_S = 30.0
"""The default time for all attempts of one update(). It is long, because many clients may queue for the same key."""


def encode_update(value: object, keep_type_of: Value | None, content_type: str | None) -> tuple[bytes, str | None]:
    """Return the bytes and the content type to write for the result of an update function."""
    if keep_type_of is not None:
        content_type = keep_type_of.content_type
    if is_model_class(type(value)) and not hasattr(value, "__bytes__"):
        return to_json_bytes(value), content_type or JSON_CONTENT_TYPE
    return to_bytes(value), content_type


class UpdateAttempts:
    """Counts the attempts of one update() call, and enforces its timeout."""

    def __init__(self, timeout: Duration) -> None:
        self._timeout_s = to_seconds("timeout", timeout)
        self._end_s = monotonic() + self._timeout_s
        self._count = 0
        self._process = this_process()

    @contextmanager
    def write(self) -> Iterator[None]:
        """Enclose one conditional write, and suppress its VersionMismatch until the update's timeout has expired."""
        if not self._process.is_current():  # The process forked while the update function ran.
            raise forked_during_call()
        self._count += 1
        try:
            with without_idempotency_key():
                yield
        except VersionMismatch as error:
            if monotonic() < self._end_s:
                return
            tried = "once" if self._count == 1 else f"{self._count} times"
            detail = (
                f"Update timed out: it was tried {tried} in {self._timeout_s:g} s, and another client always wrote "
                "the key first. Nothing was written. Retry, or use a longer timeout."
            )
            raise VersionMismatch(detail, **error.fields) from error


@contextmanager
def without_idempotency_key() -> Iterator[None]:
    """Remove the idempotency key from an OutcomeUnknown that the write of a read-modify-write raises.

    Repeating such a call would read again and send a different write, so the caller could not retry with that key.
    """
    try:
        yield
    except OutcomeUnknown as error:
        if error.idempotency_key is None:
            raise
        detail = f"Outcome unknown: the write was not confirmed in time, but may be applied. {RETRY_ONLY_IF_HARMLESS}"
        raise OutcomeUnknown(detail, status=error.status, receipt=error.receipt) from error
