"""Sends the requests of one anti-entropy comparison, and counts the bytes that they transfer."""

import msgspec

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.protocol.messages.repair import CompareEntries, CompareLeaves, CompareRoots
from kvstore.cluster.protocol.messages.replication import (
    Accept,
    Accepted,
    DigestRead,
    DigestReply,
    NoReply,
    PeerRequest,
    PeerResult,
    ReadRecord,
    RecordReply,
)
from kvstore.cluster.repair.anti_entropy.stats import ComparisonCounters

REPLY_TIMEOUT_S = 10.0
"""The timeout of an anti-entropy request. It is long because the replica may have to read thousands of rows."""
MISSED_REPLIES_MAX = 16
"""An anti-entropy comparison with a peer is abandoned after this many consecutive requests get no reply."""
RECORD_OVERHEAD_BYTES = 80
"""The estimated size of a request and its reply without the key and the value: ballots, tags and the request number."""
CompareRequest = CompareRoots | CompareLeaves | CompareEntries


class PeerSession:
    """Sends the requests of one anti-entropy comparison to a peer and to this node's own replica."""

    def __init__(
        self, services: NodeServices, node_id: int, counters: ComparisonCounters, is_catching_up: bool = False
    ) -> None:
        self.is_catching_up = is_catching_up
        """True if the peer has just become reachable again, so that speed matters more than finding every key."""
        self.services = services
        self._context = services.context
        self.node_id = node_id
        self.counters = counters
        self._missed_replies = 0
        self._epoch = services.context.epoch

    @property
    def should_stop(self) -> bool:
        """Return True if the comparison must stop, because the peer is down or unhealthy or the topology changed."""
        if self._context.epoch != self._epoch:
            return True
        return self._missed_replies >= MISSED_REPLIES_MAX or not self._context.peer_health.is_readable(self.node_id)

    async def compare(self, request: CompareRequest) -> PeerResult:
        """Send a hash tree comparison request to the peer, and return the reply."""
        reply = await self._send(request)
        reply_bytes = 0 if isinstance(reply, NoReply) else len(msgspec.msgpack.encode(reply))
        self.counters.comparing_bytes += len(msgspec.msgpack.encode(request)) + reply_bytes
        return reply

    async def send_remote(self, request: ReadRecord | Accept) -> PeerResult:
        """Send a Paxos read or accept request to the peer's replica, and return the reply."""
        reply = await self._send(request)
        value_bytes = _value_bytes(request) + _value_bytes(reply)
        self.counters.record_bytes += RECORD_OVERHEAD_BYTES + len(request.key) + value_bytes
        return reply

    async def send_local(self, request: ReadRecord | DigestRead | Accept) -> PeerResult:
        """Send a Paxos read or accept to this node's own replica through the transport, and return the reply."""
        return await self._send_to(self.services.node_id, request)

    async def repair(self, accept: Accept, *, remote: bool) -> PeerResult:
        """Send a record to the peer's replica or to this node's own, and count the record if it is accepted."""
        reply = await (self.send_remote if remote else self.send_local)(accept)
        if isinstance(reply, Accepted) and remote:
            self.counters.keys_sent += 1
        elif isinstance(reply, Accepted):
            self.counters.keys_fetched += 1
        return reply

    async def value_sizes(self, keys: list[bytes], *, local: bool) -> dict[bytes, int]:
        """Return the sizes of the keys' values on this node or on the peer. A key of unknown size is left out."""
        reply = await (self.send_local if local else self._send)(DigestRead(keys, wants_sizes=True))
        return {entry.key: entry.size for entry in reply.entries} if isinstance(reply, DigestReply) else {}

    async def _send(self, request: PeerRequest) -> PeerResult:
        reply = await self._send_to(self.node_id, request)
        self._missed_replies = self._missed_replies + 1 if isinstance(reply, NoReply) else 0
        return reply

    async def _send_to(self, node_id: int, request: PeerRequest) -> PeerResult:
        return await self.services.send(node_id, self._context.for_epoch(self._epoch, request), REPLY_TIMEOUT_S)


def _value_bytes(message: PeerRequest | PeerResult) -> int:
    record = message.record if isinstance(message, Accept | RecordReply) else None
    return len(record.value or b"") + len(record.marks) if record is not None else 0
