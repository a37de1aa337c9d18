"""The ways in which a case can end."""

from __future__ import annotations

from enum import Enum


class Outcome(Enum):
    PASSED = "passed"
    STALE_VOTE = "stale vote"
    """A stale page with valid checksums voted before the scrub reached it. The replica became right afterwards."""
    HIDDEN_KEY = "hidden key"
    """Damage hid a key from lookups, so it voted as absent before the scrub. The replica became right afterwards."""
    SILENT_LOSS = "silent loss"
    """Damage made a local file lose a write, and neither the system nor SQLite gave it an error to report."""
    FAILED = "failed"
    BROKEN = "broken"
    """The fault did not take effect, or the case crashed."""
