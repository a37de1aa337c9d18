"""The base classes of all workloads, and the worker: a client that runs one operation at a time and records it.

Most workers are pinned to one node, so that stale reads on a node are detected and a node's outage is noticed. The
other workers fail over, as applications do. Some workers use the client's defaults, so their writes have request ids
and are retried after a lost response. The rest retry only requests that were certainly not applied. In both cases the
error that the client raises determines the recorded outcome:

    Error                                   Outcome
    ConditionFailed, LockHeld, LockLost     conflict, if the response confirms that nothing was applied
    any other NotApplied                    fail, if the response confirms it or the request was never sent
    any error of a read                     fail, because a read changes nothing
    any other error                         unknown; the operation stays open and the worker gets a new process id
"""

import copy
import random
import time
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from itertools import count
from typing import Any

from kvstore.api.parsers.addresses import without_user
from kvstore.backends.cluster.nodes import Nodes
from kvstore.backends.store import Store
from kvstore.client.async_client import AsyncClient
from kvstore.errors import ConditionFailed, KvstoreError, LockHeld, LockLost, NotApplied, OutcomeUnknown
from kvstore.tools.verify.history import OperationKind, Outcome, Recorder
from kvstore.values import Consistency

READS = (
    OperationKind.READ,
    OperationKind.WEAK_READ,
    OperationKind.BOUNDED_READ,
    OperationKind.READ_ALL,
    OperationKind.READ_DOCUMENT,
    OperationKind.COUNT,
    OperationKind.RESULT,
    OperationKind.INSPECT,
    OperationKind.AUDIT,
    OperationKind.ENTRIES,
    OperationKind.PLAN,
    OperationKind.QUORUM_READ,
    OperationKind.QUORUM_COUNT,
)
CONFLICTS = (ConditionFailed, LockHeld, LockLost)


@dataclass(frozen=True, slots=True)
class OperationTiming:
    """The timing and outcome of one operation, used to measure how a fault affected clients."""

    start_s: float
    end_s: float
    node: str | None
    """The only node that the test client sends requests to, or None if the client fails over between nodes."""
    outcome: Outcome


@dataclass
class RunJournal:
    """The state that all test clients of a verification run share.

    It holds the history recorder, the timings of the operations and a source of unique numbers.
    """

    recorder: Recorder
    timings: list[OperationTiming] = field(default_factory=list)
    unknown: int = 0
    """The number of operations whose outcome is unknown."""
    numbers: Iterator[int] = field(default_factory=lambda: count(1))
    """A source of unique numbers, used for the clients' ids in the history and for written values."""


@dataclass(frozen=True, slots=True)
class Completion[T]:
    """The outcome of a recorded operation, with the client's return value or error."""

    outcome: Outcome
    result: T | None = None
    error: KvstoreError | None = None

    @property
    def is_ok(self) -> bool:
        """True if the operation succeeded."""
        return self.outcome is Outcome.OK


FinalReads = Iterable[Awaitable[Completion[Any]]]
"""The reads with which a test client captures the final state of its keys at the end of a verification run."""


@dataclass(eq=False)
class WorkloadClient:
    """A test client, or worker, that runs one operation at a time and records each in the history."""

    journal: RunJournal
    workload: str
    """The workload's name, which is recorded with each operation."""
    store: Store
    """The worker's own connection to the store."""
    endpoints: list[str]
    """The addresses of that connection, in order of preference."""
    node: str | None
    """The name of the node that the worker is pinned to, or None if it fails over."""
    rng: random.Random
    weak_copies: int | None = 1
    """The write quorum of weak and eventual writes, or None for the store's default."""
    clocks_agree: bool = False
    """Whether to record with each operation that the nodes' clocks are known to agree."""
    clocks_jump: bool = False
    last_failed: bool = False
    """True if the worker's last operation failed or had an unknown outcome."""
    memory: dict[str, Any] = field(default_factory=dict)
    """The state that a workload keeps for this test client from one iteration to the next."""

    def __post_init__(self) -> None:
        self.process = next(self.journal.numbers)
        self.client = AsyncClient(self.store, consistency="strong")

    def new_value(self) -> str:
        """Return a value that is unique in the run, so that a read identifies the write that it saw."""
        return str(next(self.journal.numbers))

    def fork(self) -> WorkloadClient:
        """Return a test client that shares this client's connection but has its own id in the history.

        A concurrent operation needs its own id, because each id may have only one operation in flight.
        """
        forked = copy.copy(self)
        forked.process = next(self.journal.numbers)
        return forked

    def record_event(self, watcher: int, key: str, value: str | None, version: str) -> None:
        """Record in the history that the client with the id `watcher` received a watch event."""
        call = self.journal.recorder.begin(watcher, OperationKind.EVENT, key, workload=self.workload, watcher=watcher)
        self.journal.recorder.ok(call, value=value, version=version)

    def write_options(self, level: Consistency) -> dict[str, Any]:
        """Return the client's keyword arguments for a write at the given consistency level."""
        return {"consistency": level, "w": None if level == "strong" else self.weak_copies}

    async def call[T](
        self,
        kind: OperationKind,
        key: str,
        request: Callable[[], Awaitable[T]],
        result_fields: Callable[[T], dict[str, Any]] = lambda result: {},
        **fields: Any,
    ) -> Completion[T]:
        """Run `request` and record it in the history as one operation.

        `fields` are recorded with the invocation. If the request succeeds, `result_fields(result)` is recorded with the
        completion. An error of the store is recorded as the outcome instead of being raised.
        """
        journal = self.journal
        origin_fields = {"workload": self.workload, **({} if self.node is None else {"node": self.node})}
        if self.clocks_agree:
            fields["clocks_agree"] = True
        start_s = time.monotonic()
        call = journal.recorder.begin(self.process, kind, key, **{**origin_fields, **fields})
        outcome = Outcome.UNKNOWN
        completion_fields = {}
        result = store_error = None
        try:
            result = await request()
            completion_fields = result_fields(result)
            outcome = Outcome.OK
        except KvstoreError as raised:
            store_error = raised
            outcome, completion_fields = classify_error(raised, kind)
        except (KeyError, ValueError, TypeError) as error:  # The response does not match the API.
            outcome = Outcome.FAIL if kind in READS else Outcome.UNKNOWN
            completion_fields = {"error": f"invalid response: {error!r}"}
        finally:  # After a cancellation or a bug in the workload, the outcome is recorded as unknown.
            journal.recorder.end(call, outcome, **completion_fields)
            journal.timings.append(OperationTiming(start_s, time.monotonic(), self.node, outcome))
            self.last_failed = outcome in (Outcome.FAIL, Outcome.UNKNOWN)
            if outcome is Outcome.UNKNOWN:
                journal.unknown += 1
                self.process = next(journal.numbers)
        return Completion(outcome, result, store_error)


def as_failure(refusal: ConditionFailed) -> NotApplied:
    """Convert the error of a condition on another key. A conflict would count as an observation of the written key."""
    return NotApplied(refusal.detail, code=refusal.code, status=refusal.status, **refusal.fields)


def classify_error(error: KvstoreError, kind: OperationKind) -> tuple[Outcome, dict[str, Any]]:
    """Return the outcome (conflict, fail or unknown) to record in the history for a failed request, and its fields.

    The outcome is unknown unless the error proves that the request was not applied.
    """
    fields: dict[str, Any] = {"error": error.code}
    if kind in READS:
        return Outcome.FAIL, fields
    if isinstance(error, OutcomeUnknown) or not isinstance(error, NotApplied):
        return Outcome.UNKNOWN, fields
    if error.status is not None and error.fields.get("outcome") != "not-applied":
        return Outcome.UNKNOWN, fields  # A status code alone is no proof, because a proxy may have sent it.
    if isinstance(error, CONFLICTS):
        if "version" in error.fields:
            fields["version"] = error.fields["version"]
        return Outcome.CONFLICT, fields
    return Outcome.FAIL, fields


@dataclass(frozen=True)
class MemberClients:
    """Connections to the individual members of a store, for workloads that choose a member for each request."""

    clients: Mapping[str, AsyncClient]
    """A client for each member that talks only to that member. The keys are the addresses without credentials."""
    nodes: Nodes | None
    """The HTTP connection to kvstore nodes, for raw and admin requests. None for an engine or a file."""
    addresses: Mapping[str, str] = field(default_factory=dict)
    """The address of each node by name, including the nodes that join and leave during the run."""

    def name_of(self, address: str) -> str:
        """Return the name of the member that has this key in `clients`."""
        return next(name for name, each in self.addresses.items() if without_user(each) == address)


class Workload(ABC):
    """Base class of the test workloads.

    Each test client calls `step` repeatedly while faults are injected, and then calls `finish` once after the faults
    have ended.
    """

    name: str
    """The workload's name in the `--workload` option."""
    share = 1.0
    """The workload's weight when the total request rate is divided among the workloads.

    The weight is lower if one iteration of the workload needs many round trips.
    """
    group_size: int | None = None
    """How many test clients share one set of keys. Further clients get other keys. None means no limit."""
    backoff_steps = 0
    """About how many iterations a test client skips after a failed request.

    Without a pause, the history could fill up with timeouts, which prove nothing.
    """
    picks_node = False
    """True if the workload chooses a node for each request, instead of giving each test client a fixed node."""

    def __init__(self, prefix: str, members: MemberClients) -> None:
        """Create a workload whose keys, locks and votes all have names that start with `prefix`."""
        self._prefix = prefix
        self._members = members

    async def set_up(self, worker: WorkloadClient) -> str | None:
        """Prepare the store before the first step. Return the reason if the workload must be skipped."""
        return None

    async def tear_down(self, client: AsyncClient, *, keep: bool) -> str | None:
        """Remove what the workload has stored besides its keys, and return a message if that fails.

        With `keep`, its data stays and only its settings are removed. This is also called after a failed `set_up`.
        """
        return None

    @abstractmethod
    async def step(self, worker: WorkloadClient) -> None:
        """Run one operation or a few related ones. Errors of the store are recorded in the history, never raised."""

    def background_tasks(self, worker: WorkloadClient) -> Iterable[Coroutine[Any, Any, None]]:
        """Return coroutines, such as watches, that run alongside a test client's operations until the test ends."""
        return ()

    async def finish(self, worker: WorkloadClient) -> bool:
        """Read the final state of the workload's keys after all faults have ended.

        Stop and return False if a read fails.
        """
        for read in self.final_reads(worker):
            if not (await read).is_ok:
                return False
        return True

    def final_reads(self, worker: WorkloadClient) -> FinalReads:
        """Return the reads that `finish` runs one after another to capture the final state."""
        return ()

    def _key(self, suffix: int | str) -> str:
        return f"{self._prefix}{self.name}-{suffix}"


class RotatingKeyWorkload(Workload):
    """A workload that uses one key at a time and regularly moves on to a new key.

    This keeps both the size of a value and the number of unknown outcomes per key small.
    """

    steps_per_key = 200
    _steps = _finished = 0

    def next_key(self) -> str:
        """Return the key for the workload's next operation. The key changes after every `steps_per_key` calls."""
        self._steps += 1
        return self._key((self._steps - 1) // self.steps_per_key)

    @abstractmethod
    async def read_key(self, worker: WorkloadClient, key: str) -> Completion[Any]:
        """Read the state of `key` and record the read in the history."""

    def final_reads(self, worker: WorkloadClient) -> FinalReads:
        """Yield one final read for each key that the workload used.

        The test clients divide the keys among themselves, so each key is read only once.
        """
        while self._finished * self.steps_per_key < self._steps:
            self._finished += 1
            yield self.read_key(worker, self._key(self._finished - 1))
