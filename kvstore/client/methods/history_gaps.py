"""Tells the caller of prefix_history() where the list of changes may be incomplete."""

import logging
from collections.abc import Callable

from kvstore.api.failures.error_mapping import rfc3339
from kvstore.process.redaction import redact_key
from kvstore.values import HistoryChange, HistoryGap

GapHandler = Callable[[HistoryGap], object]

_CAUSES = {
    "off": "history was off for some or all of these keys",
    "trimmed": "older entries were trimmed under the limits of a policy",
    "erased": "the history was erased",
}

log = logging.getLogger("kvstore.client")


class GapReporter:
    """Reports the gaps of one listing. Without a handler, it logs a warning for the first gap of each reason."""

    def __init__(self, on_gap: GapHandler | None) -> None:
        if on_gap is not None and not callable(on_gap):
            raise TypeError(f"on_gap must be a function, not {type(on_gap).__name__}.")
        self._on_gap = on_gap
        self._reported: set[tuple[str, str]] = set()

    def split_off(self, item: HistoryChange | HistoryGap) -> HistoryChange | None:
        """Return the item if it is a change, and report it otherwise."""
        if isinstance(item, HistoryChange):
            return item
        if self._on_gap is None:
            if self._is_first(item.reason, ""):
                text = gap_text(item, redact_key)
                log.warning("Incomplete history: %s Pass on_gap to prefix_history() to get all gaps.", text)
        elif not item.is_prefix or self._is_first(item.reason, item.key):  # Each page repeats the gaps of prefixes.
            self._on_gap(item)
        return None

    def _is_first(self, reason: str, key: str) -> bool:
        is_first = (reason, key) not in self._reported
        self._reported.add((reason, key))
        return is_first


def gap_text(gap: HistoryGap, show_key: Callable[[str], str] = repr) -> str:
    where = f"under {show_key(gap.key)}" if gap.is_prefix else f"of {show_key(gap.key)}"
    until = "" if gap.until is None else f" up to {rfc3339(round(gap.until.timestamp() * 1000))}"
    is_still_off = gap.reason == "off" and gap.until is None
    cause = "history is off for some or all of these keys" if is_still_off else _CAUSES.get(gap.reason, gap.reason)
    return f"changes {where}{until} may be missing, because {cause}."
