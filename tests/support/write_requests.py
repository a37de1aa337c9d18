"""Single writes, as tests describe and record them."""

from collections.abc import Sequence

from msgspec import Struct

from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.operations import AddAction, AppendAction, AtomicOperation, PatchAction, SetAction
from kvstore.cluster.model.requests import ALWAYS, Condition, FencingToken, WriteOutcome
from kvstore.cluster.write_path.batch import Writes
from kvstore.storage.request_log import RequestId

WriteOutcomes = Sequence[tuple[int, WriteOutcome]]


class WriteRequest(Struct, frozen=True):
    """A put, or a delete if the value is None."""

    key: bytes
    value: bytes | None
    content_type: str
    level: Level
    needed: int
    timeout_s: float
    condition: Condition = ALWAYS
    ttl_ms: int = 0
    fence: FencingToken | None = None
    queue_ticket: int = 0
    request_id: RequestId | None = None
    is_sole_writer: bool = False
    above: int = 0

    @property
    def operation(self):
        fields = self.condition, None, self.fence, self.ttl_ms, self.queue_ticket, 0, self.request_id
        return AtomicOperation(SetAction(self.value, self.content_type), *fields)


class ChangeRequest(Struct, frozen=True):
    """A weak or eventual increment, append or patch."""

    key: bytes
    action: AddAction | AppendAction | PatchAction
    ttl_ms: int
    level: Level
    timeout_s: float
    above: int = 0
    needed: int = 1
    is_sole_writer: bool = False

    @property
    def operation(self):
        return AtomicOperation(self.action, ttl_ms=self.ttl_ms)


def writes_of(*requests):
    """Return what the coordinator or the outbox takes for requests that share their options."""
    first, operations = requests[0], [(request.key, request.operation) for request in requests]
    return Writes(operations, first.level, first.needed, first.timeout_s, first.above, first.is_sole_writer)


def requests_of(writes):
    return [
        WriteRequest(
            *(key, put.action.value, put.action.content_type, writes.level, writes.needed, writes.timeout_s),
            *(put.condition, put.ttl_ms, put.fence, put.queue_ticket, put.request_id),
            *(writes.is_sole_writer, writes.above),
        )
        for key, put in writes.operations
    ]
