"""The snapshot workload, which tests that a snapshot listing shows one moment while keys appear, move and disappear."""

from functools import partial
from typing import Any

from kvstore.tools.verify.history import OperationKind
from kvstore.tools.verify.workloads.bank import ACCOUNTS, AMOUNT_MAX, BankWorkload
from kvstore.tools.verify.workloads.worker import Completion, WorkloadClient
from kvstore.values import Append, Delete, Incr, Put, TxnStep

SINGLE_PUT_SHARE = 0.2
"""The fraction of transfers that move no money, and so can be a plain put instead of a transaction."""
ARCHIVE_SHARE = 0.3
"""The fraction of the other transfers that delete the client's ledger key instead of moving it."""


class SnapshotWorkload(BankWorkload):
    """Transfers money between accounts, and audits them with snapshot listings. The bank checker judges the history.

    Each client keeps the names of its recent transfers in a ledger key, which its next transfer moves to another key or
    merges into an archive. A listing that shows both keys or neither therefore has a duplicate or a missing transfer.
    """

    name = "snapshot"
    share = 0.5
    audit_share = 0.3  # Only a listing can reveal a violation.

    async def transfer(self, worker: WorkloadClient, bank: str, name: str, source: str, target: str) -> None:
        rng = worker.rng
        new_key = f"{bank}/{rng.choice(ACCOUNTS)}/{name}"  # The ledger keys sort between the accounts.
        fields: dict[str, Any] = {"value": name, "from": source, "to": target}
        if rng.random() < SINGLE_PUT_SHARE:
            put = partial(worker.client.put, new_key, name, consistency="strong")
            await worker.call(OperationKind.TRANSFER, bank, put, amount=0, **fields)
            return
        amount = rng.randint(1, AMOUNT_MAX)
        steps: list[TxnStep] = [Incr(f"{bank}/{source}", -amount), Incr(f"{bank}/{target}", amount)]
        # A transfer that fails leaves the old ledger key behind for good, because the client may not know its state.
        old_key, old_names = worker.memory.pop(bank, (None, ""))
        names = f"{old_names}{name} "
        if old_key is not None:
            steps.append(Delete(old_key))
        is_archived = rng.random() < ARCHIVE_SHARE
        steps.append(Append(f"{bank}/{source}/archive", names) if is_archived else Put(new_key, names))
        transfer = partial(worker.client.txn, steps)
        completion = await worker.call(OperationKind.TRANSFER, bank, transfer, amount=amount, **fields)
        if completion.is_ok and not is_archived:
            worker.memory[bank] = new_key, names

    async def read_key(self, worker: WorkloadClient, key: str) -> Completion[Any]:
        """Read all balances and ledger keys of the bank named `key` in one snapshot listing."""
        return await worker.call(OperationKind.AUDIT, key, partial(_audit, worker, f"{key}/"), dict)


async def _audit(worker: WorkloadClient, prefix: str) -> dict[str, Any]:
    listing = worker.client.list(prefix, values=True, snapshot=True)
    return audit_fields({entry.key.removeprefix(prefix): entry.text async for entry in listing})


def audit_fields(texts: dict[str, str]) -> dict[str, Any]:
    balances = {account: int(texts.pop(account, 0)) for account in ACCOUNTS}
    return {"value": " ".join(texts.values()).split(), "balances": balances}
