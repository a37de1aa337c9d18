"""The types in which `kvstore.verify.judge.judge` reports its result."""

from kvstore.tools.verify.verdict import CheckResult, Finding, Verdict

__all__ = ["CheckResult", "Finding", "Verdict"]
