"""Record the invocations and results of operations as a history."""

from kvstore import moved_modules
from kvstore.tools.verify.history import History, HistoryError, Invocation, Operation, OperationKind, Outcome, Recorder

Call = Invocation
"""The name of `Invocation` in version 0.1."""
Kind = OperationKind
"""The name of `OperationKind` in version 0.1."""

__all__ = ["Call", "History", "HistoryError", "Invocation", "Kind", "Operation", "OperationKind", "Outcome", "Recorder"]
__getattr__ = moved_modules.old_names(__name__)
