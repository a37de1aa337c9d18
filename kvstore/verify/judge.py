"""Check a recorded history with every checker that applies to its operations."""

from kvstore import moved_modules
from kvstore.tools.verify.checkers.registers import SearchBudget as Budget
from kvstore.tools.verify.judge import judge

__all__ = ["Budget", "judge"]
__getattr__ = moved_modules.old_names(__name__)
