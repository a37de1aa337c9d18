"""The cases, as data: a new one is a line here."""

from __future__ import annotations

from dataclasses import dataclass, replace


@dataclass(frozen=True)
class BenchCase:
    """So many clients, of which each goes through a script."""

    group: str
    """Those of a group are measured one after another on the same clusters."""
    name: str
    script: str
    """Of scripts.py."""
    level: str = "strong"
    clients: int = 96
    keys: int = 10_000
    value_bytes: int = 255
    members: int = 3
    rate: float = 0.0
    """Requests a second that come whether or not the last are answered; 0: each client waits for its answer."""
    overload_factor: float = 0.0
    """In place of a rate: so many times what clients get who wait for their answers. More than 1 is an overload."""
    units_per_request: float = 1.0
    """What a request is, in the unit that the case is about."""
    kills_member: bool = False
    """A member does meanwhile, and stays away in the cases that follow in its group."""
    is_compared: bool = True
    """Whether etcd has the like."""


def _put_and_get(case: BenchCase) -> tuple[BenchCase, BenchCase]:
    """Of puts, and of gets."""
    return replace(case, name=f"put, {case.name}"), replace(case, name=f"get, {case.name}", script="get")


def _overload(case: BenchCase) -> tuple[BenchCase, BenchCase]:
    """Twice and four times what the cluster can carry. Nobody compares that: what counts is the share of the peak."""
    return (
        replace(case, name=f"{case.name}, twice the peak", times=2.0, is_compared=False),
        replace(case, name=f"{case.name}, four times the peak", times=4.0, is_compared=False),
    )


CASES = (
    BenchCase("levels", "strong put", "put"),
    BenchCase("levels", "strong get", "get"),
    BenchCase("levels", "weak put", "put", "weak", is_compared=False),
    BenchCase("levels", "weak get", "get", "weak"),
    BenchCase("levels", "eventual put", "put", "eventual", is_compared=False),
    BenchCase("levels", "eventual get", "get", "eventual", is_compared=False),
    *_put_and_get(BenchCase("clients", "1 client", "put", clients=1)),
    *_put_and_get(BenchCase("clients", "16 clients", "put", clients=16)),
    *_put_and_get(BenchCase("clients", "512 clients", "put", clients=512)),
    *_put_and_get(BenchCase("hot key", "one key", "put", keys=1)),
    BenchCase(
        "hot key", "compare-and-set, 8 writers of one key", "compare-and-set", clients=8, keys=1, is_compared=False
    ),
    *_put_and_get(BenchCase("large values", "64 KiB", "put", clients=48, keys=500, value_bytes=64 << 10)),
    *_put_and_get(BenchCase("large values", "1 MiB", "put", clients=48, keys=32, value_bytes=1 << 20)),
    BenchCase("batches", "keys put 100 at a time", "batch", clients=16, units_per_request=100),
    *_put_and_get(BenchCase("many keys", "a million keys", "put", keys=1_000_000)),
    *_put_and_get(BenchCase("five members", "five members", "put", members=5)),
    *_put_and_get(BenchCase("seven members", "seven members", "put", members=7)),
    *_put_and_get(BenchCase("fixed rate", "1,000 a second", "put", rate=1_000)),
    *_put_and_get(BenchCase("fixed rate", "2,000 a second", "put", rate=2_000)),
    BenchCase("outage", "put, 1,000 a second, a member dies", "put", rate=1_000, kills_member=True),
    *_put_and_get(BenchCase("outage", "one of three is dead", "put")),
    *_overload(BenchCase("overload", "puts", "put", clients=384)),
    *_overload(BenchCase("overload", "puts and gets", "mixed", clients=384)),
    *_overload(BenchCase("overload", "puts of one key", "put", clients=96, keys=1)),
    *_overload(BenchCase("overload", "puts of 1 MiB", "put", clients=24, keys=100, value_bytes=1 << 20)),
    BenchCase("locks", "lock and release, 1 client", "lock", clients=1, keys=1, units_per_request=0.5),
    BenchCase("locks", "lock and release, 24 clients, a lock each", "lock", clients=24, keys=24, units_per_request=0.5),
    BenchCase("locks", "lock and release, 24 clients, one lock", "lock", clients=24, keys=1, units_per_request=0.5),
    BenchCase("locks", "lock and release, 96 clients, one lock", "lock", clients=96, keys=1, units_per_request=0.5),
)
GROUPS = tuple(dict.fromkeys(case.group for case in CASES))
