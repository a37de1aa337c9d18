"""Passes a relayed request on to its target, or serves it if this node is the target. See relay.py."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from msgspec.structs import replace

from kvstore.cluster.link.frames import decode_request, encode
from kvstore.cluster.link.local_node import OnRequest, serves_epoch
from kvstore.cluster.link.relay import Relays
from kvstore.cluster.membership.topology import Topology
from kvstore.cluster.protocol.messages.heartbeats import Heartbeat
from kvstore.cluster.protocol.messages.relays import Relay, RelayedReply, RelayFailed
from kvstore.cluster.protocol.messages.replication import (
    NoReply,
    PeerReply,
    PeerResult,
    Respond,
    Unhealthy,
    WrongEpoch,
    has_more,
    is_safe_with_bad_clock,
)

HEARTBEAT_AGE_MS_MAX = 500
"""A relayed heartbeat that was delayed for longer is refused. Its sender may have restarted since, and the old process
would then seem to have replaced the new one.
"""


@dataclass(frozen=True)
class RelayHandler:
    """Applies the checks of LocalNode.dispatch to the source of a relayed request. The callbacks match LocalNode's."""

    own_id: int
    relays: Relays
    topology: Callable[[], Topology]
    on_request: OnRequest
    rejection_reason: Callable[[int], str | None]
    commit_position: Callable[[], tuple[int, int]]

    def handle(self, relay: Relay, age_ms: int, respond: Respond, token: int) -> None:
        target = relay.target
        direct = self.relays.direct
        if target == self.own_id:
            self._serve(relay, relay.age_ms + age_ms, respond, token)
        elif direct.is_alive(target):
            direct.send(target, replace(relay, age_ms=age_ms), partial(_pass_back, respond, token))
        else:
            respond(token, RelayFailed(sent=False))

    def _serve(self, relay: Relay, age_ms: int, respond: Respond, token: int) -> None:
        def reply_with(token: int, reply: PeerReply) -> None:
            respond(token, RelayedReply(encode(reply), has_more(reply), *self.commit_position()))

        topology = self.topology()
        if relay.source not in topology.by_node_id:
            respond(token, RelayFailed(sent=False))
        elif not relay.request:
            respond(token, RelayedReply(b""))
        elif not serves_epoch(topology, relay.epoch, relay.fingerprint, request := decode_request(relay.request)):
            reply_with(token, WrongEpoch(topology.epoch, b""))  # The relaying member's frames carry the topology.
        elif (reason := self.rejection_reason(relay.source)) is not None and not is_safe_with_bad_clock(request):
            reply_with(token, Unhealthy(reason))
        elif type(request) is Heartbeat and age_ms > HEARTBEAT_AGE_MS_MAX:
            reply_with(token, Unhealthy("the heartbeat was delayed for too long"))
        else:
            self.on_request(request, age_ms, reply_with, token)


def _pass_back(respond: Respond, token: int, _: int, result: PeerResult) -> None:
    respond(token, RelayFailed(result.sent) if isinstance(result, NoReply) else result)
