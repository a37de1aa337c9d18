"""A worker: one client of the cluster that does one call at a time and writes down what became of it.

Most workers keep to one node each, so that a node that shows old things is found out and a node that is away is
felt; the others fail over as applications do. Some workers use the client's defaults, so their writes have request
ids and are retried after a lost response. The rest retry only what was surely not applied. In both cases the error
that the client raises says all that is known:

    KvstoreError                            recorded as
    ConditionFailed, LockHeld, LockLost     conflict, if a node itself said that nothing was applied
    other NotApplied                        fail, if a node said so, or nothing was ever sent
    anything, of a read                     fail: a read changes nothing
    anything else                           unknown: the call stays open, and its process is never used again
"""

from __future__ import annotations

import copy
import random
import time
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from itertools import count
from typing import Any, Generic, TypeVar

from kvstore.backends.cluster.nodes import Nodes
from kvstore.backends.credentials import NO_CREDENTIALS, Credentials
from kvstore.client.async_client import AsyncClient
from kvstore.client.stores import store_for_address
from kvstore.errors import ConditionFailed, KvstoreError, LockHeld, LockLost, NotApplied, OutcomeUnknown
from kvstore.tools.verify.history import OperationKind, Outcome, Recorder
from kvstore.values import Consistency

READS = frozenset(
    {
        OperationKind.READ,
        OperationKind.WEAK_READ,
        OperationKind.READ_ALL,
        OperationKind.COUNT,
        OperationKind.RESULT,
        OperationKind.INSPECT,
        OperationKind.AUDIT,
    }
)
CONFLICTS = (ConditionFailed, LockHeld, LockLost)

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class OperationTiming:
    """How one call went, for who wants to know what a fault did."""

    start_s: float
    end_s: float
    node: str | None
    """The only node that was asked; None where any would do."""
    outcome: Outcome


@dataclass
class RunJournal:
    """What all workers write into."""

    recorder: Recorder
    timings: list[OperationTiming] = field(default_factory=list)
    unknown: int = 0
    """How many of them ended so."""
    numbers: Iterator[int] = field(default_factory=lambda: count(1))
    """None comes twice: for processes, and for values."""


@dataclass(frozen=True, slots=True)
class Completion(Generic[T]):
    """What a call came to."""

    outcome: Outcome
    result: T | None = None

    @property
    def is_ok(self) -> bool:
        """Whether it was done."""
        return self.outcome is Outcome.OK


FinalReads = Iterable[Awaitable[Completion[Any]]]


class WorkloadClient:
    """One client, with one call in flight at most."""

    def __init__(
        self,
        journal: RunJournal,
        workload: str,
        endpoints: list[str],
        node: str | None,
        rng: random.Random,
        timeout_s: float,
        weak_copies: int | None = 1,
        *,
        credentials: Credentials = NO_CREDENTIALS,
        idempotent: bool = False,
    ) -> None:
        """endpoints: whom to ask, in this order; node: the name of the only one, None where there are several.

        weak_copies: on so many disks is what is written at a level other than strong, and must not be lost. None
        leaves that to the store. idempotent: whether strong writes get idempotency keys, as they do by default.
        """
        self._journal = journal
        self._workload = workload
        self.node = node
        self.rng = rng
        self._weak_copies = weak_copies
        self.process = next(journal.numbers)
        self.store = store_for_address(endpoints, credentials, timeout_s=timeout_s, idempotent=idempotent)
        self.client = AsyncClient(self.store)
        self.endpoints = endpoints
        self.last_failed = False
        """Whether its last call failed, or is unknown."""
        self.memory: dict[str, Any] = {}
        """What the workload wants to remember of this worker."""

    def new_value(self) -> str:
        """One that is written once, so that whoever reads it knows who wrote it."""
        return str(next(self._journal.numbers))

    def fork(self) -> WorkloadClient:
        """The same client as another process, for a call at the same time."""
        forked = copy.copy(self)
        forked.process = next(self._journal.numbers)
        return forked

    def record_event(self, watcher: int, key: str, value: str | None, version: str) -> None:
        """Records an event that has come to that process."""
        call = self._journal.recorder.begin(watcher, OperationKind.EVENT, key, workload=self._workload, watcher=watcher)
        self._journal.recorder.end(call, Outcome.OK, value=value, version=version)

    def write_options(self, level: Consistency) -> dict[str, Any]:
        """How the client writes at that level."""
        return {"consistency": level, "w": None if level == "strong" else self._weak_copies}

    async def call(
        self,
        kind: OperationKind,
        key: str,
        request: Callable[[], Awaitable[T]],
        result_fields: Callable[[T], dict[str, Any]] = lambda result: {},
        **fields: Any,
    ) -> Completion[T]:
        """Makes the request and records it: `fields` with its invocation, `tell(result)` with its success."""
        journal = self._journal
        process = self.process
        origin_fields = {"workload": self._workload, **({} if self.node is None else {"node": self.node})}
        start_s = time.monotonic()
        call = journal.recorder.begin(process, kind, key, **{**origin_fields, **fields})
        outcome = Outcome.UNKNOWN
        completion_fields = {}
        result = None
        try:
            result = await request()
            outcome, completion_fields = Outcome.OK, result_fields(result)
        except KvstoreError as raised:
            outcome, completion_fields = classify_error(raised, kind)
        except (KeyError, ValueError, TypeError) as error:  # an answer that is none of the API's
            outcome = Outcome.FAIL if kind in READS else Outcome.UNKNOWN
            completion_fields = {"error": f"strange answer: {error!r}"}
        finally:  # cancelled, or a fault of ours: nobody knows
            journal.recorder.end(call, outcome, **completion_fields)
            journal.timings.append(OperationTiming(start_s, time.monotonic(), self.node, outcome))
            self.last_failed = outcome in (Outcome.FAIL, Outcome.UNKNOWN)
            if outcome is Outcome.UNKNOWN:
                journal.unknown += 1
                self.process = next(journal.numbers)
        return Completion(outcome, result)


def classify_error(error: KvstoreError, kind: OperationKind) -> tuple[Outcome, dict[str, Any]]:
    """What the error proves, and what else it says. Whatever it does not prove is unknown."""
    fields: dict[str, Any] = {"error": error.code}
    if kind in READS:
        return Outcome.FAIL, fields
    if isinstance(error, OutcomeUnknown) or not isinstance(error, NotApplied):
        return Outcome.UNKNOWN, fields
    if error.status is not None and error.fields.get("outcome") != "not-applied":
        return Outcome.UNKNOWN, fields  # a status alone proves nothing: who knows who sent it
    if isinstance(error, CONFLICTS):
        if "version" in error.fields:
            fields["version"] = error.fields["version"]
        return Outcome.CONFLICT, fields
    return Outcome.FAIL, fields


@dataclass(frozen=True)
class MemberClients:
    """For workloads that choose whom a call goes to."""

    clients: Mapping[str, AsyncClient]
    """By address, without a password: each asks that member only."""
    nodes: Nodes | None
    """For what only kvstore's own nodes show; None for an engine or a file."""


class Workload(ABC):
    """Steps while faults act, final looks once all is well again."""

    name: str
    share = 1.0
    """Of the rate, beside other workloads: less where a step takes many rounds."""
    group_size: int | None = None
    """So many workers share their keys, and further ones get others; None: all do."""
    backoff_steps = 0
    """About so many steps are left out after a call in vain: a cluster that only times out proves nothing."""
    picks_node = False
    """Whether it chooses a node for each call, so that no worker keeps to one."""

    def __init__(self, prefix: str, members: MemberClients) -> None:
        """prefix: of all names that it touches."""
        self._prefix = prefix
        self._members = members

    @abstractmethod
    async def step(self, worker: WorkloadClient) -> None:
        """One call or a few. Never raises for what a cluster may do."""

    def background_tasks(self, worker: WorkloadClient) -> Iterable[Coroutine[Any, Any, None]]:
        """What runs all the while, and is cancelled after the final looks."""
        return ()

    async def finish(self, worker: WorkloadClient) -> bool:
        """Everything is healed: the final looks of one worker. False, and no more of them, when one has no answer."""
        for read in self.final_reads(worker):
            if not (await read).is_ok:
                return False
        return True

    def final_reads(self, worker: WorkloadClient) -> FinalReads:
        """One call after another."""
        return ()


class RotatingKeyWorkload(Workload):
    """One key at a time, and another after a while: what is read of it, and what is unknown, stays little."""

    steps_per_key = 200
    _steps = _finished = 0

    def next_key(self) -> str:
        """For one more step."""
        self._steps += 1
        return self._key((self._steps - 1) // self.steps_per_key)

    @abstractmethod
    async def read_key(self, worker: WorkloadClient, key: str) -> Completion[Any]:
        """Reads it."""

    def final_reads(self, worker: WorkloadClient) -> FinalReads:
        """At each key once, by whichever worker is free."""
        while self._finished * self.steps_per_key < self._steps:
            self._finished += 1
            yield self.read_key(worker, self._key(self._finished - 1))

    def _key(self, number: int) -> str:
        return f"{self._prefix}{self.name}-{number}"
