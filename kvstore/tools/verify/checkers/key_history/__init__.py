"""The checker for the history that a store keeps of its keys, and for the rollback plans that it makes from it.

changes.py collects what is known about each change, entries.py checks the entries, and plans.py checks the plans. Every
value must be unique for its key, and the keys must be absent at the start.
"""

from typing import Final

from kvstore.tools.verify.checkers.key_history.changes import ChangeLog
from kvstore.tools.verify.checkers.key_history.entries import entry_problems, time_problems
from kvstore.tools.verify.checkers.key_history.plans import plan_problems
from kvstore.tools.verify.history import History, OperationKind, sort_by_invocation
from kvstore.tools.verify.verdict import CheckResult, Finding, make_result

NAME: Final = "history"
KINDS: Final = (
    OperationKind.CHANGE,
    OperationKind.ENTRIES,
    OperationKind.PLAN,
    OperationKind.ERASE,
    OperationKind.POLICY,
)


def check(history: History) -> CheckResult:
    """Check that the entries equal the acknowledged changes, and that each plan restores a state that existed."""
    log = ChangeLog(history)
    findings = []
    reads = [read for read in history.of_kinds(OperationKind.ENTRIES, OperationKind.PLAN) if read.is_ok]
    for read in reads:
        is_plan = read.kind == OperationKind.PLAN
        problems = [*plan_problems(log, read)] if is_plan else [*entry_problems(log, read), *time_problems(log, read)]
        for message, changes in problems[:1]:
            operations = sort_by_invocation([read, *(change.operation for change in changes)])
            findings.append(Finding(NAME, read.key, message, operations))
    return make_result(NAME, findings, [history.of_kinds(*KINDS)] if reads else [], keys=len(log.by_key))
