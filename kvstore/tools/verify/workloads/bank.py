"""Transactions: transfers between accounts, and audits that read all of them at once."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

from kvstore.errors import KvstoreError
from kvstore.tools.verify.history import Kind
from kvstore.tools.verify.workloads.worker import Rotating, Told, Worker
from kvstore.values import Append, Compare, Get, Incr, Put, TxnStep

ACCOUNTS = "abcde"
AMOUNT_MAX = 60
BALANCE_MIN = -100
"""Accounts begin without a value, which is 0, and have so much credit."""
AUDITS = 0.1
BY_COMPARE = 0.4
WITH_KEY = 0.5
"""Shares: of steps; of transfers; of transfers that have an idempotency key, and are sent again while unknown."""


class Bank(Rotating):
    """Each account has a book, to which the transfers from it append their names."""

    name = "bank"
    share = 0.3
    team = 4
    backs_off = 8

    async def step(self, worker: Worker) -> None:
        """A transfer or an audit."""
        bank = self.next_key()
        dice = worker.dice
        if dice.random() < AUDITS:
            await self.look(worker, bank)
            return
        name = worker.new_value()
        (source, target) = dice.sample(ACCOUNTS, 2)
        amount = dice.randint(1, AMOUNT_MAX)
        request = partial(_transfer, worker, name, f"{bank}/{source}", f"{bank}/{target}", amount)
        asked: dict[str, Any] = {"value": name, "from": source, "to": target, "amount": amount}
        await worker.call(Kind.TRANSFER, bank, request, **asked)

    async def look(self, worker: Worker, key: str) -> Told[Any]:
        """An audit."""
        return await worker.call(Kind.AUDIT, key, partial(_audit, worker, key), dict, min=BALANCE_MIN)


async def _transfer(worker: Worker, name: str, source: str, target: str, amount: int) -> None:
    changes = {target: amount, source: -amount}
    planned = await _by_compare(worker, changes) if worker.dice.random() < BY_COMPARE else None
    steps, compare = planned or ([Incr(key, by, min=BALANCE_MIN) for key, by in changes.items()], [])
    once = f"{source}/{name}" if worker.dice.random() < WITH_KEY else None
    await worker.client.txn([*steps, Append(f"{source}/book", f"{name} ")], compare, idempotency_key=once)


async def _by_compare(worker: Worker, changes: Mapping[str, int]) -> tuple[Sequence[TxnStep], Sequence[Compare]] | None:
    """Puts over what is read now; None where that can't be read, or does not cover it."""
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


async def _audit(worker: Worker, bank: str) -> dict[str, Any]:
    gets = [Get(f"{bank}/{account}{part}") for account in ACCOUNTS for part in ("", "/book")]
    texts = ["" if found is None else found.text for found in await worker.client.txn(gets)]
    balances = {account: int(text or 0) for account, text in zip(ACCOUNTS, texts[::2], strict=True)}
    return {"value": "".join(texts[1::2]).split(), "balances": balances}
