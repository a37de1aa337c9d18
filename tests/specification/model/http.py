"""The error codes and the conditional headers of docs/reference/http.md."""

from typing import NamedTuple

from tests.specification.model.state import Change, Version

PROBLEMS = {
    "BadRequest": (400, "bad-parameter"),
    "NeedsStrong": (400, "needs-strong"),
    "BadFence": (400, "bad-fence"),
    "BadKey": (400, "bad-key"),
    "BadJson": (400, "bad-json"),
    "QuorumTooSmall": (400, "quorum-too-small"),
    "QuorumTooLarge": (400, "quorum-too-large"),
    "Unauthenticated": (401, "unauthenticated"),
    "NotAllowed": (403, "forbidden"),
    "Absent": (404, "not-found"),
    "NotFound": (404, "no-value"),
    "NotHeld": (404, "not-held"),
    "MethodNotAllowed": (405, "method-not-allowed"),
    "LockHeld": (409, "lock-held"),
    "NotANumber": (409, "not-a-number"),
    "OutOfRange": (409, "out-of-range"),
    "LockLost": (410, "lock-lost"),
    "VersionMismatch": (412, "version-mismatch"),
    "Exists": (412, "exists"),
    "ValueMismatch": (412, "value-mismatch"),
    "Fenced": (412, "fenced"),
    "TooLarge": (413, "too-large"),
    "UnsupportedMediaType": (415, "unsupported-media-type"),
    "IdempotencyKeyReused": (422, "idempotency-key-reused"),
    "RateLimited": (429, "rate-limited"),
    "Unavailable": (503, "quorum-unavailable"),
}
"""The status and the code for each error of a refusal. Among the operations on keys, only a touch raises NotFound."""


class ETag(NamedTuple):
    version: Version
    is_weak: bool = False

    def __str__(self) -> str:
        return f'{"W/" * self.is_weak}"{self.version.text}"'


class Preconditions(NamedTuple):
    """Each header is a list of ETags, "*", or None if the request lacks it."""

    if_match: list[ETag] | str | None = None
    if_none_match: list[ETag] | str | None = None

    def fails_if_match(self, current: Change | None) -> bool:
        if self.if_match is None:
            return False
        return current is None or not (self.if_match == "*" or ETag(current.version) in self.if_match)

    def fails_if_none_match(self, current: Change | None) -> bool:
        if self.if_none_match is None or current is None:
            return False
        return self.if_none_match == "*" or any(each.version is current.version for each in self.if_none_match)

    def as_condition(self, key: str, current: Change | None) -> Version | str | None:
        """Return the condition of an operation that has the same effect on a write."""
        if self == Preconditions():
            return None
        if self.fails_if_match(current):
            return Version(key, -1) if current else "exists"
        if self.fails_if_none_match(current):
            return "create" if self == Preconditions(None, "*") else "absent"
        return "exists" if current else "absent"
