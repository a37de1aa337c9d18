"""Transactions that keep moving money and keys under a prefix, so that only a listing of one moment adds up."""

import random
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Self

from kvstore import Client, Delete, Incr, Put

BALANCE = 100
WRITERS = 3


class Transfers:
    """Creates the accounts, and runs the transactions in threads until the `with` block ends.

    Each transaction renames one account to a key that was never used, and moves 1 from it to another account.
    """

    def __init__(self, db: Client, prefix: str, accounts: int) -> None:
        self._db = db
        self._prefix = prefix
        self._keys = [f"{prefix}{number:04}" for number in range(accounts)]
        self._pool = ThreadPoolExecutor(WRITERS)
        self._is_over = False
        self.count = 0

    def __enter__(self) -> Self:
        self._db.put_many(dict.fromkeys(self._keys, str(BALANCE)))
        self._writers = [self._pool.submit(self._write, writer) for writer in range(WRITERS)]
        return self

    def __exit__(self, *_: object) -> None:
        self._is_over = True
        self._pool.shutdown()
        for writer in self._writers:
            writer.result()

    def _write(self, writer: int) -> None:
        source = random.Random(writer)
        balances = dict.fromkeys(self._keys[writer::WRITERS], BALANCE)
        try:
            while not self._is_over:
                old, other = source.sample([*balances], 2)
                new = f"{self._prefix}{source.randrange(len(self._keys)):04}-{source.getrandbits(64):x}"
                balances[new] = balances.pop(old) - 1
                balances[other] += 1
                self._db.txn([Delete(old), Put(new, str(balances[new])), Incr(other)])
                self.count += 1
        except BaseException:
            self.count = 1 << 60  # This ends the loops that wait for more transfers, and __exit__() raises the error.
            raise


def check_one_moment(balances: Mapping[str, str | None], accounts: int) -> None:
    assert (len(balances), sum(int(text or "") for text in balances.values())) == (accounts, accounts * BALANCE)
