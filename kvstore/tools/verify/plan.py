"""The settings of a verification run, and the table of available workloads."""

import secrets
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from kvstore.backends.credentials import NO_CREDENTIALS, Credentials
from kvstore.backends.store import Store
from kvstore.client.stores import store_for_address
from kvstore.tools.verify.workloads.atomic_mirrors import AtomicMirrorWorkload
from kvstore.tools.verify.workloads.atomic_operations import IdempotencyWorkload, IncrementWorkload
from kvstore.tools.verify.workloads.bank import BankWorkload
from kvstore.tools.verify.workloads.bounded_reads import BoundedReadWorkload
from kvstore.tools.verify.workloads.key_history import HistoryWorkload
from kvstore.tools.verify.workloads.keys import ConvergenceWorkload, CounterWorkload, RegisterWorkload, SetWorkload
from kvstore.tools.verify.workloads.locks import LockWorkload, VoteWorkload
from kvstore.tools.verify.workloads.mirrors import MirrorWorkload
from kvstore.tools.verify.workloads.mixed import MixedWorkload
from kvstore.tools.verify.workloads.patches import PatchWorkload
from kvstore.tools.verify.workloads.quorums import QuorumWorkload
from kvstore.tools.verify.workloads.sessions import SessionWorkload
from kvstore.tools.verify.workloads.snapshots import SnapshotWorkload
from kvstore.tools.verify.workloads.watches import WatchWorkload
from kvstore.tools.verify.workloads.weak_changes import WeakChangeWorkload
from kvstore.tools.verify.workloads.worker import Workload

_KINDS: tuple[type[Workload], ...] = (
    RegisterWorkload,
    SetWorkload,
    CounterWorkload,
    LockWorkload,
    VoteWorkload,
    ConvergenceWorkload,
    MixedWorkload,
    BankWorkload,
    IncrementWorkload,
    IdempotencyWorkload,
    SessionWorkload,
    WatchWorkload,
    SnapshotWorkload,
    HistoryWorkload,
    WeakChangeWorkload,
    PatchWorkload,
    MirrorWorkload,
    AtomicMirrorWorkload,
    QuorumWorkload,
    BoundedReadWorkload,
)
WORKLOADS: Mapping[str, type[Workload]] = {kind.name: kind for kind in _KINDS}
"""All workload classes, by the name used in `--workload`."""


@dataclass(frozen=True)
class RunPlan:
    """The settings of one verification run: its workloads, faults, duration and request rate."""

    directory: Path
    """An existing directory for the run's history file and, with a local cluster, the nodes' data directories."""
    time_s: float
    run_id: str = field(default_factory=lambda: secrets.token_hex(4))
    """A random id that is part of the name of every key, lock and vote that the verification run uses."""
    workloads: Sequence[str] = tuple(WORKLOADS)
    rate: float = 150.0
    """The maximum number of workload iterations per second, summed over all test clients."""
    concurrency: int = 3
    """The number of concurrent test clients for each workload."""
    seed: int = 0
    keep: bool = False
    """If True, the run's keys (or the data directories of a local cluster) are not deleted afterwards."""
    nodes: int = 3
    """The number of nodes in the local cluster, if the run starts one."""
    sites: Mapping[str, int] = field(default_factory=dict)
    """The number of those nodes at each site, if the local cluster has sites."""
    faults: Sequence[str] = ()
    """The names of the faults to inject into the local cluster; see `KINDS` in faults/schedule.py."""
    credentials: Credentials = NO_CREDENTIALS
    """The credentials for an existing cluster or engine. A run on a local cluster creates its own."""
    tokens: bool = False
    """If True, the local cluster requires access tokens, and the workloads use a token with the `offline` option."""
    base_prefix: str = "verify/"

    @property
    def history_path(self) -> Path:
        """The file to which the history is written during the run."""
        return self.directory / "history.jsonl"

    @property
    def prefix(self) -> str:
        """The prefix of every key, lock and vote name that the verification run uses."""
        return f"{self.base_prefix}{self.run_id}/"

    def open_store(self, addresses: Sequence[str], timeout_s: float, *, idempotent: bool = False) -> Store:
        """Return a new connection with the run's credentials. With `idempotent`, strong writes get idempotency keys."""
        return store_for_address(addresses, self.credentials, timeout_s=timeout_s, idempotent=idempotent)
