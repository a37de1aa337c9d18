"""Chooses the path of a client's read. Writes take the pipeline in commands/."""

from collections.abc import Callable
from functools import partial
from typing import Any

from kvstore.cluster.coordination.coordinator import Coordinator
from kvstore.cluster.coordination.reading.at_least import read_at_least
from kvstore.cluster.coordination.reading.bounded_reads import BoundedReads
from kvstore.cluster.coordination.reading.replicating_read import read_and_replicate
from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.requests import FencedReadOutcome, ReadOutcome, ReadRequest
from kvstore.cluster.outbox.service import Outbox
from kvstore.cluster.runtime.tasks import await_callback


class ReadRouter:
    """read() must only wrap begin_read(), so that the simulator takes the same path as the HTTP handlers."""

    def __init__(self, services: NodeServices, coordinator: Coordinator, outbox: Outbox) -> None:
        self._services = services
        self._coordinator = coordinator
        self._outbox = outbox
        self._outbox_keys = outbox.store.by_key
        self._now_s = services.context.clock.monotonic_s
        self._spawn = services.tasks.report
        self.bounded_reads = BoundedReads(services, coordinator.reader)

    async def read(self, request: ReadRequest) -> FencedReadOutcome:
        """Read a key, honouring the request's consistency level, fencing token and minimum version."""
        outcome: FencedReadOutcome | Exception = await await_callback(partial(self.begin_read, request))
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    def begin_read(self, request: ReadRequest, on_outcome: Callable[[Any], None]) -> None:
        """Start a read. `on_outcome` gets the outcome or an exception once, possibly before this method returns."""
        if request.max_staleness_s is not None:
            if (found := self.bounded_reads.read_cached(request)) is not None:
                on_outcome(found)
            else:
                self._spawn(partial(self.bounded_reads.read_from_quorum, request), on_outcome, "bounded read")
        elif request.key in self._outbox_keys and request.level is not Level.STRONG:
            self._outbox.begin_estimate(request, self._begin_replica_read, on_outcome)
        else:
            self._begin_replica_read(request, on_outcome)

    def _begin_replica_read(self, request: ReadRequest, on_outcome: Callable[[Any], None]) -> None:
        if request.fence is not None:
            self._spawn(partial(self._coordinator.read_fenced, request, request.fence), on_outcome, "fenced read")
        elif request.at_least:
            read = partial(read_at_least, self._services, self._coordinator.reader, request)
            self._spawn(read, on_outcome, "read a minimum version")
        else:
            self._coordinator.reader.begin_read(request, on_outcome)

    async def replicate(self, key: bytes, needed: int, timeout_s: float, weak_version: int) -> ReadOutcome:
        """Copy a key's current record to `needed` replicas. It must reflect the weak write of `weak_version`."""
        deadline_s = self._now_s() + timeout_s
        return await read_and_replicate(self._services, self._coordinator.read, key, needed, deadline_s, weak_version)
