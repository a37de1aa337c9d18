"""The bank checker, which tests that transactions are atomic and isolated, using transfers between accounts.

All accounts start at 0, so the balances always sum to 0. Each transfer also appends its unique name to a ledger. An
*audit* reads the ledger and all balances in one transaction or one snapshot listing. The ledger must contain every
acknowledged transfer and no rejected one, and the balances must be exactly the result of the transfers in the ledger.
That check works even if many transfers have an unknown outcome.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from itertools import islice, pairwise
from typing import Final

from msgspec.structs import replace

from kvstore.tools.verify.checkers import sets
from kvstore.tools.verify.history import History, Operation, OperationKind, sort_by_invocation
from kvstore.tools.verify.verdict import CheckResult, Finding, make_result

NAME: Final = "bank"


def check(history: History) -> CheckResult:
    """Check that every snapshot read of the simulated bank accounts is consistent with the recorded transfers."""
    banks = history.by_key(OperationKind.TRANSFER, OperationKind.AUDIT, OperationKind.MIRROR_AUDIT)
    findings: list[Finding] = []
    for key, operations in banks.items():
        transfers = {str(op.argument): op for op in operations if op.kind == OperationKind.TRANSFER}
        audits = [op for op in operations if op.kind == OperationKind.AUDIT and op.is_ok]
        for audit in (op for op in operations if op.kind != OperationKind.TRANSFER and op.is_ok):
            if (problem := _audit_problem(audit, transfers)) is not None:
                reader = "audit" if audit.kind == OperationKind.AUDIT else "atomic mirror"
                message = f"An {reader} of bank {key!r} shows {audit.extra['balances']}: {problem}."
                findings.append(Finding(NAME, key, message, (audit,)))
                break  # Later audits usually repeat the same error.
        findings += _incomparable_audits(key, audits)
        findings += islice(_skipped_transfers(key, audits, transfers), 1)
    # An atomic mirror may lack recent transfers, so only the other audits must show every acknowledged one.
    ledger_result = sets.check(history, OperationKind.TRANSFER, OperationKind.AUDIT)
    for finding in ledger_result.findings:
        message = f"In the ledger, which is checked as a set of transfer names: {finding.message}"
        findings.append(replace(finding, check=NAME, message=message))
    notes = [f"bank {key!r} was never audited" for key in ledger_result.undecided]
    return make_result(NAME, findings, banks.values(), undecided=ledger_result.undecided, notes=notes)


def _audit_problem(audit: Operation, transfers: Mapping[str, Operation]) -> str | None:
    """Describe what is wrong with the balances in one snapshot read of all bank accounts, or return None."""
    balances: Counter[str] = Counter(audit.extra["balances"])
    expected: Counter[str] = Counter()
    for transfer in filter(None, (transfers.get(str(name)) for name in audit.result)):
        expected[transfer.extra["from"]] -= transfer.extra["amount"]
        expected[transfer.extra["to"]] += transfer.extra["amount"]
    if balances.total():
        return f"the sum is {balances.total()} instead of 0"
    if balances != expected:
        return f"the transfers in its ledger add up to {dict(sorted(expected.items()))}"
    if "min" in audit.extra and min(balances.values(), default=0) < audit.extra["min"]:
        return f"no account may fall below {audit.extra['min']}"
    return None


def _skipped_transfers(key: str, audits: Sequence[Operation], transfers: Mapping[str, Operation]) -> Iterable[Finding]:
    """Report audits that show a transfer, but lack one that was acknowledged before that transfer began."""
    acknowledged = sorted((op for op in transfers.values() if op.is_ok), key=lambda op: op.completed or 0)
    for audit in audits:
        shown = transfers.keys() & map(str, audit.result)
        earlier = next((transfer for transfer in acknowledged if str(transfer.argument) not in shown), None)
        later = max((transfers[name] for name in shown), key=lambda transfer: transfer.invoked, default=None)
        # The set checker reports a missing transfer that was acknowledged before the audit began.
        if earlier and later and audit.invoked < (earlier.completed or 0) < later.invoked:
            message = (
                f"An audit of bank {key!r} does not show one moment: it has transfer {later.argument!r}, but lacks "
                f"transfer {earlier.argument!r}, which was acknowledged before the other began."
            )
            yield Finding(NAME, key, message, sort_by_invocation((audit, earlier, later)))


def _incomparable_audits(key: str, audits: Sequence[Operation]) -> Iterable[Finding]:
    """Report pairs of snapshot reads of a bank in which each read saw a transfer that the other did not.

    Such reads are not serializable. The reads are sorted by the number of transfers they saw, and only neighbors are
    compared.
    """
    for shorter, longer in pairwise(sorted(audits, key=lambda audit: len(audit.result))):
        if not set(map(str, shorter.result)) <= set(map(str, longer.result)):
            message = f"Two audits of bank {key!r} are not serializable: each shows a transfer that the other lacks."
            yield Finding(NAME, key, message, sort_by_invocation((shorter, longer)))
