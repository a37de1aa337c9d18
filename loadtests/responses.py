"""What an answer says: its level, whether a write may be applied, and the name under which a failure is counted."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping

from msgspec import Struct

LEVELS = ("eventual", "weak", "strong")
"""Each promises what those before it promise, and more."""
CONFLICTS = (409, 412)
RETRY_LATER = (429, 503)
OUTCOME_TEXTS = {"not-applied": "not applied", "unknown": "a write may be applied", "none": "nothing to apply"}
"""By outcome."""
_LEVEL = re.compile(r"(?:^|[,\s])consistency=(\w+)")


class LoadResponse(Struct, frozen=True):
    """One answer, or the lack of it: status 0."""

    status: int
    headers: Mapping[str, str]
    body: bytes
    error: BaseException | None = None

    @property
    def problem(self) -> dict[str, object]:
        """The problem object of a refusal; empty where there is none."""
        if self.status < 400:
            return {}
        try:
            fields = json.loads(self.body)
        except ValueError:
            return {}
        return fields if isinstance(fields, dict) else {}

    @property
    def was_not_sent(self) -> bool:
        """Nobody listened: surely nothing was applied."""
        return isinstance(self.error, ConnectionRefusedError)

    @property
    def version(self) -> str:
        """The ETag, or what the write receipt says; empty where neither is."""
        if tag := self.headers.get("etag", "").strip('"'):
            return tag
        try:
            return str(json.loads(self.body)["version"])
        except (ValueError, KeyError, TypeError):
            return ""

    @property
    def retry_after_s(self) -> float:
        """0 where it is not said."""
        try:
            return float(self.headers.get("retry-after", "0"))
        except ValueError:
            return 0.0


def failure_name(response: LoadResponse, method: str) -> str:
    """Under which name a failed request is counted: what happened, and what it means for a write."""
    if response.was_not_sent:
        return "node away: nothing was sent"
    if response.status == 0:
        return "connection lost or silent" + ("" if method == "GET" else ": a write may be applied")
    code = response.problem.get("code", "")
    outcome = OUTCOME_TEXTS.get(str(response.problem.get("outcome")), "")
    later = "try later" if response.status in RETRY_LATER and "retry-after" in response.headers else ""
    details = ", ".join(filter(None, (outcome, later)))
    return f"{response.status} {code}".strip() + (f": {details}" if details else "")


def requested_level(name: str) -> str:
    """The level in a request's name, as in `GET /v1/kv [strong]`."""
    return name.partition("[")[2].partition("]")[0]


def receipt_level_error(response: LoadResponse, requested: str) -> str | None:
    """What is wrong with the level of the answer's receipt; None when it is the level asked for, or a higher one."""
    receipt = response.headers.get("kv-receipt", "")
    match = _LEVEL.search(receipt)
    if match is None:
        return "no level in the answer: KV-Receipt is missing"
    return level_error(match[1], requested)


def level_error(given: str, requested: str) -> str | None:
    """Describe the failure if the given consistency level is lower than the requested one."""
    if given not in LEVELS or LEVELS.index(given) < LEVELS.index(requested):
        return f"lower level than asked: {requested} was asked for, {given} was given"
    return None
