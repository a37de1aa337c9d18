"""Record the invocations and results of operations as a history."""

from kvstore.tools.verify.history import History, HistoryError, Invocation, Operation, OperationKind, Outcome, Recorder

__all__ = ["History", "HistoryError", "Invocation", "Operation", "OperationKind", "Outcome", "Recorder"]
