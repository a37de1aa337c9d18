"""The list of benchmark cases. To add a case, add a line to CASES."""

from dataclasses import dataclass, replace


@dataclass(frozen=True)
class BenchCase:
    """One benchmark case: a number of clients that each run the same request script."""

    group: str
    """The cases of a group run one after another on the same clusters."""
    name: str
    script: str
    """The name of the request script, which is a key of KVSTORE in scripts.py."""
    level: str = "strong"
    clients: int = 96
    keys: int = 10_000
    value_bytes: int = 255
    members: int = 3
    rate: float = 0.0
    """The requests per second of an open-loop case. With 0, each client waits for a response before it sends again."""
    overload_factor: float = 0.0
    """Sets the request rate to this multiple of the closed-loop throughput. A factor above 1 is an overload."""
    units_per_request: float = 1.0
    """Converts requests to the reported unit: 100 for a batch of 100 keys, or 0.5 for half a lock-release pair."""
    kills_member: bool = False
    """Whether a member is killed during the case. The member stays down for the remaining cases of the group."""
    is_compared: bool = True
    """Whether the case also runs against the other system. This is False if etcd has no equivalent."""


def _put_and_get(case: BenchCase) -> tuple[BenchCase, BenchCase]:
    """Return a put variant and a get variant of a case."""
    return replace(case, name=f"put, {case.name}"), replace(case, name=f"get, {case.name}", script="get")


def _overload(case: BenchCase) -> tuple[BenchCase, BenchCase]:
    """Return variants of a case at two and four times the cluster's capacity.

    These variants are compared with kvstore's own peak throughput, not with another system.
    """
    return (
        replace(case, name=f"{case.name}, twice the peak", overload_factor=2.0, is_compared=False),
        replace(case, name=f"{case.name}, four times the peak", overload_factor=4.0, is_compared=False),
    )


CASES = (
    BenchCase("levels", "strong put", "put"),
    BenchCase("levels", "strong put, safe to retry", "retry-safe put"),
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
