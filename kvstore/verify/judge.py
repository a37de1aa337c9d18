"""Check a recorded history with every checker that applies to its operations."""

from kvstore.tools.verify.checkers.registers import SearchBudget
from kvstore.tools.verify.judge import judge

__all__ = ["SearchBudget", "judge"]
