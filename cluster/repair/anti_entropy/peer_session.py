"""Asking: one message to one replica and its answer, counted."""

from __future__ import annotations

import msgspec

from kvstore.cluster.coordination.driver import ProtocolContext
from kvstore.cluster.link.transport import send_request
from kvstore.cluster.protocol.messages import Accept, NoReply, PeerRequest, PeerResult, ReadRecord, RecordReply
from kvstore.cluster.protocol.repair_messages import CompareEntries, CompareLeaves, CompareRoots
from kvstore.cluster.repair.anti_entropy.stats import Tally

ANSWER_S = 10.0
"""How long an answer may take: a replica may have to read thousands of rows."""
LOSSES_MAX = 16
"""Answers in a row that may fail to come before the peer is given up for now."""
RECORD_OVERHEAD_BYTES = 80
"""About what is around key and value in a message and its reply: ballots, tags, the number of the request."""
Compare = CompareRoots | CompareLeaves | CompareEntries
_encode = msgspec.msgpack.Encoder().encode


class Asking:
    """The messages of one comparison with one peer, and with this node's own replica."""

    def __init__(self, context: ProtocolContext, node_id: int, own_id: int, tally: Tally) -> None:
        self._context = context
        self.node_id = node_id
        self._own_id = own_id
        self.tally = tally
        self._losses = 0
        self._epoch = context.epoch

    @property
    def is_vain(self) -> bool:
        """Whether the peer seems gone, or may hold other partitions by now: nothing more is to be asked of it."""
        if self._context.epoch != self._epoch:
            return True
        return self._losses >= LOSSES_MAX or not self._context.peer_health.is_readable(self.node_id)

    async def compare(self, request: Compare) -> PeerResult:
        """One step of the comparison."""
        answer = await self._ask(request)
        self.tally.comparing_bytes += len(_encode(request)) + (
            0 if isinstance(answer, NoReply) else len(_encode(answer))
        )
        return answer

    async def there(self, request: ReadRecord | Accept) -> PeerResult:
        """Asks the peer's replica."""
        answer = await self._ask(request)
        self.tally.record_bytes += (
            RECORD_OVERHEAD_BYTES + len(request.key) + _value_bytes(request) + _value_bytes(answer)
        )
        return answer

    async def here(self, request: ReadRecord | Accept) -> PeerResult:
        """Asks this node's own replica, as anybody would."""
        return await send_request(
            self._context.transport, self._own_id, self._context.for_epoch(self._epoch, request), ANSWER_S
        )

    async def _ask(self, request: PeerRequest) -> PeerResult:
        answer = await send_request(
            self._context.transport, self.node_id, self._context.for_epoch(self._epoch, request), ANSWER_S
        )
        self._losses = self._losses + 1 if isinstance(answer, NoReply) else 0
        return answer


def _value_bytes(message: PeerRequest | PeerResult) -> int:
    record = message.record if isinstance(message, Accept | RecordReply) else None
    return len(record.value or b"") if record is not None else 0
