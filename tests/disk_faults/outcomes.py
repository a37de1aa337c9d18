"""The ways in which a case can end."""

from enum import Enum


class Outcome(Enum):
    PASSED = "passed"
    SILENT_LOSS = "silent loss"
    """Damage made a local file lose a write, and neither the system nor SQLite gave it an error to report."""
    FAILED = "failed"
    BROKEN = "broken"
    """The fault did not take effect, or the case crashed."""
