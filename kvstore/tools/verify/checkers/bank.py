"""Are transfers all or nothing, and does each audit show the accounts as they were at one moment?

Accounts begin at 0, so that is their sum for ever. A transfer leaves its name in the bank's books, and an audit reads
books and balances together. So the names are a strong set, which has what was acknowledged and nothing that was
refused, and the balances must be just what those transfers come to, however many outcomes are unknown.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from itertools import pairwise
from typing import Final

from msgspec.structs import replace

from kvstore.tools.verify.checkers import sets
from kvstore.tools.verify.history import History, Kind, Operation, Outcome, in_order
from kvstore.tools.verify.verdict import Finding, Judgement, judgement_of

NAME: Final = "bank"


def check(history: History) -> Judgement:
    """Judges every bank of the history."""
    banks = history.by_key(Kind.TRANSFER, Kind.AUDIT)
    findings: list[Finding] = []
    for key, operations in banks.items():
        transfers = {str(op.argument): op for op in operations if op.kind == Kind.TRANSFER}
        audits = [op for op in operations if op.kind == Kind.AUDIT and op.outcome is Outcome.OK]
        for audit in audits:
            if (wrong := _wrong_with(audit, transfers)) is not None:
                what = f"An audit of bank {key!r} shows {audit.more['balances']}: {wrong}."
                findings.append(Finding(NAME, key, what, (audit,)))
                break  # what is wrong mostly stays so
        findings += _forks(key, audits)
    books = sets.check(history, Kind.TRANSFER, Kind.AUDIT)
    findings += [replace(one, check=NAME, what=f"The books, a set of transfers: {one.what}") for one in books.findings]
    notes = [f"bank {key!r} was never audited" for key in books.undecided]
    return judgement_of(NAME, findings, banks.values(), undecided=books.undecided, notes=notes)


def _wrong_with(audit: Operation, transfers: Mapping[str, Operation]) -> str | None:
    balances: Counter[str] = Counter(audit.more["balances"])
    due: Counter[str] = Counter()
    for transfer in filter(None, (transfers.get(str(name)) for name in audit.result)):
        due[transfer.more["from"]] -= transfer.more["amount"]
        due[transfer.more["to"]] += transfer.more["amount"]
    if balances.total():
        return f"the sum is {balances.total()}, and was 0"
    if balances != due:
        return f"the transfers in its books come to {dict(sorted(due.items()))}"
    if "min" in audit.more and min(balances.values(), default=0) < audit.more["min"]:
        return f"no account may fall below {audit.more['min']}"
    return None


def _forks(key: str, audits: Sequence[Operation]) -> Iterable[Finding]:
    for fewer, more in pairwise(sorted(audits, key=lambda audit: len(audit.result))):
        if not set(map(str, fewer.result)) <= set(map(str, more.result)):
            what = f"Each of two audits of bank {key!r} shows a transfer that the other lacks: they fit no one order."
            yield Finding(NAME, key, what, in_order((fewer, more)))
