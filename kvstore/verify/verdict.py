"""The types in which `kvstore.verify.judge.judge` reports its result."""

from kvstore import moved_modules
from kvstore.tools.verify.verdict import CheckResult, Finding, Verdict

Judgement = CheckResult
"""The name of `CheckResult` in version 0.1."""

__all__ = ["CheckResult", "Finding", "Judgement", "Verdict"]
__getattr__ = moved_modules.old_names(__name__)
