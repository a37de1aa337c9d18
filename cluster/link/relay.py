"""Sends requests through a third member while the direct link to their target is broken.

See Alfatafta et al., "Toward a Generic Fault Tolerance Technique for Partial Network Partitioning" (2020). Everything
above this layer sees a slow peer instead of a missing one, so all nodes keep choosing the same primaries. One relay is
enough, because any two members that each reach a majority have a neighbour in common.

1. Once a peer has missed a heartbeat, this node probes it through some other members. The first reply makes a route.
2. Requests take the route while the peer counts as down on the direct link.
3. The route ends when the direct link works again, or when either of its two links fails.

A request is never sent twice. RoutedTransport in transport.py hands requests to the routes, so they do not pass
through this module while there are none. relay_handler.py has the part of the relaying member and of the target.
"""

import asyncio
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from math import inf
from random import Random

import structlog

from kvstore.cluster.link.frames import decode_reply, encode
from kvstore.cluster.link.outgoing import NOT_SENT, REPLY_LOST, OnReply
from kvstore.cluster.link.transport import DirectTransport, RoutedTransport
from kvstore.cluster.membership.failure_detector import HEARTBEAT_INTERVAL_S, SUSPECT_AFTER_INTERVALS
from kvstore.cluster.membership.health import NodeHealth, PeerHealth
from kvstore.cluster.membership.links import LinkReports
from kvstore.cluster.membership.topology import Topology
from kvstore.cluster.protocol.messages.relays import Relay, RelayedReply, RelayFailed
from kvstore.cluster.protocol.messages.replication import NoReply, PeerRequest, PeerResult
from kvstore.cluster.runtime.clock import Clock
from kvstore.cluster.runtime.tasks import call_safely

BROKEN_AFTER_S = 1.0
"""The direct link is closed if it is still silent when a request that was relayed this much later has had its reply."""
CONNECT_S = SUSPECT_AFTER_INTERVALS * HEARTBEAT_INTERVAL_S
"""How long a peer may take to connect to this node and send a heartbeat."""
PROBES_MAX = 3
"""The most members through which one check probes a quiet peer."""
log = structlog.get_logger()


@dataclass(eq=False, slots=True)
class _Token:
    sent_s: float


@dataclass
class _Route:
    relays: Relays
    target: int
    via: int
    found_s: float
    waiting: dict[_Token, OnReply] = field(default_factory=dict)
    """The callbacks of the requests that have not had their last reply."""
    proven_s: float = 0.0
    """When the latest request that has had a reply was sent."""
    is_direct_link_closed: bool = False

    def send(self, request: PeerRequest, on_reply: OnReply) -> None:
        token = _Token(self.relays._clock.monotonic_s())
        self.waiting[token] = on_reply
        self.relays._relay(self.via, self.target, encode(request), partial(self._on_reply, token))

    def _on_reply(self, token: _Token, _: int, result: PeerResult) -> None:
        is_last = type(result) is not RelayedReply or not result.has_more
        if (on_reply := self.waiting.pop(token, None) if is_last else self.waiting.get(token)) is None:
            return
        if type(result) is RelayedReply:
            self.proven_s = max(self.proven_s, token.sent_s)
            self.relays._on_replies(self.target, result.boot, result.commit_sequence)
            on_reply(self.target, decode_reply(result.reply))
        elif isinstance(result, NoReply | RelayFailed):
            self.abandon()
            on_reply(self.target, NoReply(result.sent))
        else:  # One of the two nodes rejected the Relay itself, for example because of its epoch.
            on_reply(self.target, NOT_SENT)

    def abandon(self) -> None:
        """Stop using the route, and end the requests that wait on it with an unknown outcome."""
        if self.relays._routes.get(self.target) is self:
            del self.relays._routes[self.target]
        waiting, self.waiting = self.waiting, {}
        for on_reply in waiting.values():
            asyncio.get_running_loop().call_soon(call_safely, on_reply, self.target, REPLY_LOST)


class Relays:
    """Finds routes around broken links. Its `transport` uses them, and is the one for all other parts of the node."""

    def __init__(
        self,
        direct: DirectTransport,
        own_id: int,
        topology: Callable[[], Topology],
        clock: Clock,
        random: Random,
        health: NodeHealth,
        on_replies: Callable[[int, int, int], None],
    ) -> None:
        """Wrap the direct transport. `on_replies` is called for relayed replies, like LocalNode.on_replies."""
        self.direct = direct
        self._own_id = own_id
        self._topology = topology
        self._clock = clock
        self._random = random
        self._on_replies = on_replies
        self._routes: dict[int, _Route] = {}
        self._reached_since_s: dict[int, float] = {}
        self._had_missing_links = False
        self.transport = RoutedTransport(direct, self._routes)
        self.peer_health = PeerHealth(self.transport.is_alive, own_id, health)
        self.links = LinkReports()

    def _relay(self, via: int, target: int, request: bytes, on_reply: OnReply) -> None:
        topology = self._topology()
        self.direct.send(via, Relay(self._own_id, target, topology.epoch, topology.fingerprint, request), on_reply)

    def check(self, peers: list[int]) -> list[int]:
        """Update the routes and this node's report of its links. This must run more than once per heartbeat interval.

        Return the peers that have missed a heartbeat, apart from those with a working route.
        """
        quiet = list(filter(self.direct.is_quiet, peers))
        self._update_routes(peers, quiet)
        if quiet or self.links.has_missing or self._had_missing_links or peers != list(self._reached_since_s):
            self._update_links(peers, quiet)
            self._had_missing_links = self.links.has_missing
        return list(filter(self.transport.is_quiet, quiet))

    def _update_routes(self, peers: list[int], quiet: list[int]) -> None:
        for target, route in list(self._routes.items()):
            if target not in quiet:
                del self._routes[target]
            elif not self._may_relay(route.via, target):
                route.abandon()
            elif route.proven_s - route.found_s >= BROKEN_AFTER_S:
                self._close_direct_link(target, route)
        for target in quiet:
            if target not in self._routes:
                relays = [node_id for node_id in peers if node_id not in quiet and self._may_relay(node_id, target)]
                for via in self._random.sample(relays, min(PROBES_MAX, len(relays))):
                    self._relay(via, target, b"", partial(self._on_probe_reply, target))

    def _update_links(self, peers: list[int], quiet: list[int]) -> None:
        now_s = self._clock.monotonic_s()
        missing = {target: self._routes.get(target) for target in quiet if not self.direct.is_alive(target)}
        self.links.record(self._own_id, {target: route.via if route else None for target, route in missing.items()})
        self.links.update_broken(self.transport.is_alive, now_s)
        reached = {node_id: self._reached_since_s.get(node_id, now_s) for node_id in peers if node_id not in missing}
        self._reached_since_s = reached
        self.peer_health.is_unreachable = bool(reached) and all(self._cannot_connect(peer, now_s) for peer in reached)
        self.peer_health.has_hidden_member = any(
            self._is_reached_by_relay(target, reached) for target, route in missing.items() if route is None
        )
        self.peer_health.poorly_connected = set(filter(self._is_poorly_connected, self._topology().by_node_id))

    def _is_poorly_connected(self, node_id: int) -> bool:
        """Return True if a member has no direct links to a majority, and relays replace only some of the others."""
        relays = self.links.missing_at(node_id).values()
        return 2 * len(relays) >= len(self._topology().by_node_id) and None in relays and set(relays) != {None}

    def _is_reached_by_relay(self, target: int, peers: Iterable[int]) -> bool:
        """Return True if a peer reaches the target through a relay. This node would need two, so it has no route."""
        return any(self.links.missing_at(peer).get(target) is not None for peer in peers)

    def _cannot_connect(self, peer: int, now_s: float) -> bool:
        """Return True if a peer that this node reaches has had time to connect to it, and reports that it cannot.

        The report alone is outdated for a moment after every start and every partition.
        """
        since_s = max(self._reached_since_s[peer], self.peer_health.last_heartbeat_s.get(peer, -inf))
        return now_s - since_s >= CONNECT_S and self._own_id in self.links.missing_at(peer)

    def is_reached_by_a_peer(self, target: int) -> bool:
        """Return True if another member to which this node is connected reports a working link to the target."""
        return any(self._may_relay(via, target) for via in self._topology().peers_of(self._own_id) if via != target)

    def _may_relay(self, via: int, target: int) -> bool:
        return self.direct.is_alive(via) and target not in self.links.missing_at(via)

    def _on_probe_reply(self, target: int, via: int, reply: PeerResult) -> None:
        if type(reply) is RelayedReply and target not in self._routes and self.direct.is_quiet(target):
            self._routes[target] = _Route(self, target, via, self._clock.monotonic_s())

    def _close_direct_link(self, target: int, route: _Route) -> None:
        """End the requests that are stuck on the direct link. The route proves that their target is not just slow."""
        if not route.is_direct_link_closed:
            route.is_direct_link_closed = True
            self.direct.disconnect(target, "Broken link: the peer replies only through another member")
            peer, via = self._topology().names((target, route.via))
            log.warning("The link to a peer is broken; another member relays the requests", peer=peer, via=via)
