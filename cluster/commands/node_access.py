"""The reads and internal writes that the stages of the pipeline need."""

from collections.abc import Callable
from functools import partial
from typing import Any

from kvstore.cluster.commands.command import OnOutcome
from kvstore.cluster.coordination.coordinator import Coordinator
from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.operations import AtomicOperation
from kvstore.cluster.model.requests import ReadRequest, ReplicasUnavailable
from kvstore.cluster.outbox.progress import DeliveryProgress
from kvstore.cluster.routing import ReadRouter
from kvstore.cluster.runtime.tasks import await_callback
from kvstore.cluster.write_path.batch import Writes


class NodeAccess:
    def __init__(
        self, services: NodeServices, coordinator: Coordinator, router: ReadRouter, deliveries: DeliveryProgress
    ) -> None:
        self.services = services
        self.coordinator = coordinator
        self.router = router
        self.deliveries = deliveries
        self.refusal: Callable[[int], ReplicasUnavailable] | None = None
        """While this node is not a serving member, it gives the outcome of everything, for a number of replicas."""

    @property
    def majority(self) -> int:
        return self.services.topology().majority

    def begin_read(self, request: ReadRequest, on_outcome: OnOutcome) -> None:
        if self.refusal is None:
            self.router.begin_read(request, on_outcome)
        else:
            on_outcome(self.refusal(request.needed))

    async def read(self, key: bytes, timeout_s: float) -> Any:
        """Read a key from a majority of its replicas. Return a ReadOk, or else the failure."""
        return await await_callback(partial(self.begin_read, ReadRequest(key, Level.STRONG, self.majority, timeout_s)))

    async def write(self, key: bytes, put: AtomicOperation, timeout_s: float, *, is_sole_writer: bool = False) -> Any:
        """Write an internal key, to which no policy applies."""
        if self.refusal is not None:
            return self.refusal(self.majority)
        write = Writes([(key, put)], Level.STRONG, self.majority, timeout_s, is_sole_writer=is_sole_writer)
        return await await_callback(partial(self.coordinator.begin_write, write))

    async def wait_for_change(self, key: bytes, version: int, timeout_s: float) -> int | ReplicasUnavailable:
        return await self.deliveries.wait(key, version, timeout_s) if self.refusal is None else self.refusal(1)
