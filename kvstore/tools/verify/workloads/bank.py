"""The bank workload, which tests transactions with transfers between accounts and audits that read all accounts."""

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

from kvstore.errors import KvstoreError
from kvstore.tools.verify.history import OperationKind
from kvstore.tools.verify.workloads.worker import Completion, RotatingKeyWorkload, WorkloadClient
from kvstore.values import Append, Compare, Get, Incr, Put, TxnStep

ACCOUNTS = "abcde"
"""The one-letter names of a bank's accounts. There are few, so that transfers often conflict."""
AMOUNT_MAX = 60
"""The largest transfer. It is large enough that transfers often hit the limit BALANCE_MIN."""
BALANCE_MIN = -100
"""The lowest allowed balance. It is negative because accounts start as absent keys, which count as 0."""
COMPARE_SHARE = 0.4
"""The fraction of transfers that read the balances and write them conditionally, instead of using increments."""
IDEMPOTENT_SHARE = 0.5
"""The fraction of transfers that have an idempotency key, so that the client retries them after an unknown outcome."""


class BankWorkload(RotatingKeyWorkload):
    """A test workload that transfers money between accounts in transactions, and reads all accounts at once.

    Each transfer also appends its unique name to a ledger key of its source account, so that the balances can be
    checked.
    """

    name = "bank"
    share = 0.3
    group_size = 4
    backoff_steps = 8
    audit_share = 0.1
    """The fraction of the iterations that read all accounts instead of making a transfer."""

    async def step(self, worker: WorkloadClient) -> None:
        """Make one transfer between two accounts, or read all accounts."""
        bank = self.next_key()
        if worker.rng.random() < self.audit_share:
            await self.read_key(worker, bank)
        else:
            await self.transfer(worker, bank, worker.new_value(), *worker.rng.sample(ACCOUNTS, 2))

    async def transfer(self, worker: WorkloadClient, bank: str, name: str, source: str, target: str) -> None:
        """Move a random amount between two accounts, and record that as the transfer `name`."""
        amount = worker.rng.randint(1, AMOUNT_MAX)
        request = partial(_transfer, worker, name, f"{bank}/{source}", f"{bank}/{target}", amount)
        fields: dict[str, Any] = {"value": name, "from": source, "to": target, "amount": amount}
        await worker.call(OperationKind.TRANSFER, bank, request, **fields)

    async def read_key(self, worker: WorkloadClient, key: str) -> Completion[Any]:
        """Read all balances and transfer logs of the simulated bank named `key` in one transaction."""
        return await worker.call(OperationKind.AUDIT, key, partial(_audit, worker, key), dict, min=BALANCE_MIN)


async def _transfer(worker: WorkloadClient, name: str, source: str, target: str, amount: int) -> None:
    changes = {target: amount, source: -amount}
    planned = await _plan_compare_and_put(worker, changes) if worker.rng.random() < COMPARE_SHARE else None
    steps, compare = planned or ([Incr(key, by, min=BALANCE_MIN) for key, by in changes.items()], [])
    idempotency_key = f"{source}/{name}" if worker.rng.random() < IDEMPOTENT_SHARE else None
    await worker.client.txn([*steps, Append(f"{source}/book", f"{name} ")], compare, idempotency_key=idempotency_key)


async def _plan_compare_and_put(
    worker: WorkloadClient, changes: Mapping[str, int]
) -> tuple[Sequence[TxnStep], Sequence[Compare]] | None:
    """Read the balances, and return the puts and comparisons of a conditional transfer.

    Return None if a read fails or the transfer would overdraw an account.
    """
    puts = []
    compare = []
    for key, by in changes.items():
        try:
            found = await worker.client.get(key, consistency="strong")
        except KvstoreError:
            return None
        balance = 0 if found is None else int(found.text)
        if balance + by < BALANCE_MIN:
            return None
        compare.append(Compare(key, found))
        puts.append(Put(key, str(balance + by)))
    return puts, compare


async def _audit(worker: WorkloadClient, bank: str) -> dict[str, Any]:
    gets = [Get(f"{bank}/{account}{part}") for account in ACCOUNTS for part in ("", "/book")]
    texts = ["" if found is None else found.text for found in await worker.client.txn(gets)]
    balances = {account: int(text or 0) for account, text in zip(ACCOUNTS, texts[::2], strict=True)}
    return {"value": "".join(texts[1::2]).split(), "balances": balances}
