"""Runs the soak in virtual time with deliberate leaks in the product."""

import sys
from importlib import import_module

from tests.specification.mutants import Mutant

LEAKS = {
    r"n0 rows of records '\x00lock'": Mutant(
        "locks-never-expire",
        "Every lock that was ever taken keeps a row.",
        "cluster/model/locks/forgetting.py",
        "max(now_ms, state.fence) + RETENTION_MS",
        "max(now_ms, state.fence) + 1_000 * RETENTION_MS",
    ),
    "LockProxy._delivered": Mutant(
        "deliveries-never-age",
        "A node's memory grows with each lock that it grants.",
        "cluster/locks/proxy.py",
        "< now_ms - DELIVERED_MS",
        "< 0",
    ),
}
"""The mutants, by the measurement that must reveal each."""

if __name__ == "__main__":
    for mutant in LEAKS.values():
        mutant.install()
    sys.exit(import_module("tests.soak.virtual").main())
