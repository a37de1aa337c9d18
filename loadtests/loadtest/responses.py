"""Interprets HTTP responses for the load test: the consistency level, and the name under which a failure counts."""

import json
import re
from collections.abc import Mapping

from msgspec import Struct

LEVELS = ("eventual", "weak", "strong")
"""The consistency levels from weakest to strongest. Each level includes the guarantees of the levels before it."""
SERVED_LEVELS = ("eventual", "weak", "bounded", "strong")
"""The levels in receipts, in the same order. Only a read with a bound on staleness is served as `bounded`."""
CONFLICTS = (409, 412)
RETRY_LATER = (429, 503)
OUTCOME_TEXTS = {"not-applied": "not applied", "unknown": "a write may have been applied", "none": "nothing to apply"}
"""The text in the report for each value of the `outcome` field of an error response."""
_LEVEL = re.compile(r"(?:^|[,\s])consistency=(\w+)")


class LoadResponse(Struct, frozen=True):
    """An HTTP response that a simulated user received. The status is 0 if no response arrived."""

    status: int
    headers: Mapping[str, str]
    body: bytes
    error: BaseException | None = None

    @property
    def problem(self) -> dict[str, object]:
        """The JSON problem details of an error response, or an empty dict if the response has none."""
        if self.status < 400:
            return {}
        try:
            fields = json.loads(self.body)
        except ValueError:
            return {}
        return fields if isinstance(fields, dict) else {}

    @property
    def is_conflict(self) -> bool:
        """Whether a condition failed or a lock is held. An exceeded quota also has status 409, but is a failure."""
        return self.status in CONFLICTS and self.problem.get("code") != "quota-exceeded"

    @property
    def was_not_sent(self) -> bool:
        """Whether the connection was refused, in which case the request was certainly not applied."""
        return isinstance(self.error, ConnectionRefusedError)

    @property
    def version(self) -> str:
        """The key's version from the ETag or from the JSON body, or "" if the response has neither."""
        if tag := self.headers.get("etag", "").strip('"'):
            return tag
        try:
            return str(json.loads(self.body)["version"])
        except ValueError, KeyError, TypeError:
            return ""

    @property
    def retry_after_s(self) -> float:
        """The value of the Retry-After header in seconds, or 0 if the header is missing or invalid."""
        try:
            return float(self.headers.get("retry-after", "0"))
        except ValueError:
            return 0.0


def failure_name(response: LoadResponse, method: str) -> str:
    """Return the name under which the report counts a failed request: the error, and whether a write was applied."""
    if response.was_not_sent:
        return "connection refused: nothing was sent"
    if response.status == 0:
        return "connection lost or timed out" + ("" if method == "GET" else ": a write may have been applied")
    code = response.problem.get("code", "")
    outcome = OUTCOME_TEXTS.get(str(response.problem.get("outcome")), "")
    later = "retry later" if response.status in RETRY_LATER and "retry-after" in response.headers else ""
    details = ", ".join(filter(None, (outcome, later)))
    return f"{response.status} {code}".strip() + (f": {details}" if details else "")


def receipt_level_error(response: LoadResponse, requested: str) -> str | None:
    """Return an error message if the KV-Receipt header is missing or reports a weaker level than requested."""
    receipt = response.headers.get("kv-receipt", "")
    match = _LEVEL.search(receipt)
    if match is None:
        return "unknown consistency level: the KV-Receipt header is missing"
    return level_error(match[1], requested)


def level_error(given: str, requested: str) -> str | None:
    """Return an error message if the given consistency level is weaker than the requested level, or else None."""
    if given not in SERVED_LEVELS or SERVED_LEVELS.index(given) < SERVED_LEVELS.index(requested):
        return f"consistency level too weak: requested {requested}, but got {given}"
    return None
