"""What nodes told of their cluster, and what follows from it for one client: which endpoint to ask about a key.

Only endpoints that the client was given are ever named: addresses that nodes tell may not be reached from where the
client is (containers, port mappings, loopback). Who stands behind an endpoint is what answered there.

The router learns that in the background, and doubts it when something says otherwise.

    learnt     once a client has sent so many requests that a better place would have saved more than learning costs:
               who sends one, as most commands do, asks nothing more. Each endpoint is asked once who it is, and how it
               sees the cluster
    looked at  again after a while, or soon after an endpoint failed, fell silent, said that it can't now or is about to
               stop, or answered under another topology or as another node than it was taken for
    dropped    at once, until the next look, is an endpoint that failed; for good is one that answers as several nodes,
               as a load balancer does
    kept       until the next look is the table of an older epoch: a change takes five, and most move no primary

What is sent is never changed by it, nor who is asked after the first: only who that is.
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import suppress
from typing import Annotated

import msgspec

from kvstore.api.limits import PARTITIONS_MAX
from kvstore.backends.cluster.routing.route import Destination, route_of
from kvstore.cluster.model.placement import replica_set
from kvstore.storage.ballot import NODE_IDS_MAX
from kvstore.storage.keyspace import partition_of

_FIT_STATES = frozenset({"self", "alive"})


class MemberTold(msgspec.Struct, frozen=True):
    """A member, as a node sees it."""

    name: str
    zone: str
    state: str
    unfit: tuple[str, ...] = ()
    node_id: int = msgspec.field(default=-1, name="slot")

    @property
    def is_fit(self) -> bool:
        """Whether that node would let it be a primary."""
        return self.state in _FIT_STATES and not self.unfit


class Overview(msgspec.Struct, frozen=True):
    """GET /v1/cluster, as far as placement goes."""

    cluster_id: str
    node: str
    epoch: Annotated[int, msgspec.Meta(ge=0)]
    n: Annotated[int, msgspec.Meta(ge=1, le=NODE_IDS_MAX)]
    partitions: Annotated[int, msgspec.Meta(ge=1, le=PARTITIONS_MAX)]
    members: Annotated[tuple[MemberTold, ...], msgspec.Meta(min_length=1, max_length=NODE_IDS_MAX)]
    placement: tuple[tuple[int, ...], ...] = ()
    """The slots that hold each partition; empty where it is that of rendezvous hashing."""

    def __post_init__(self) -> None:
        if len(self.placement) not in (0, self.partitions):
            raise ValueError("the placement is not that of these partitions")

    @property
    def is_of_member(self) -> bool:
        """Whether who tells it is a member: one that neither waits for its first topology nor has left."""
        return self.epoch > 0 and any(member.name == self.node for member in self.members)


decode_overview = msgspec.json.Decoder(Overview).decode
"""Raises msgspec.MsgspecError for what no node would say."""


class RoutingTable:
    """Of one moment. `without()` makes the next."""

    def __init__(self, overview: Overview, endpoints: Mapping[str, str], fit: Collection[str], turn: int) -> None:
        """overview: of the newest topology; endpoints: by the name of the node; fit: the names of who may be asked.

        turn: any number. Which of its replicas a client asks about a key is always the same, and clients of different
        turns share the replicas among them.
        """
        self._overview = overview
        self._endpoints = endpoints
        self._fit = frozenset(fit)
        self._turn = turn
        self._zones = {member.name: member.zone for member in overview.members}
        self._names = {member.node_id: member.name for member in overview.members}
        self._chosen: dict[tuple[int, bool], str | None] = {}
        self.signatures = {
            endpoint: f'coordinator="{name}", epoch={overview.epoch},' for name, endpoint in endpoints.items()
        }
        """By endpoint: what a receipt has in it as long as this table is right."""

    @staticmethod
    def of(told: Mapping[str, Overview], turn: int) -> RoutingTable | None:
        """The table that follows from what was told, by endpoint; None where there is nothing to choose.

        Of several topologies the newest counts, of several clusters that of the first member. A member is fit when
        more than half of those who speak of it say so: one that is cut off calls itself fit, and all the others not.
        """
        told = {endpoint: one for endpoint, one in told.items() if one.is_of_member}
        first = next(iter(told.values()), None)
        if first is None:
            return None
        epoch = max(one.epoch for one in told.values() if one.cluster_id == first.cluster_id)
        spoken = (first.cluster_id, epoch)
        voices = {endpoint: one for endpoint, one in told.items() if (one.cluster_id, one.epoch) == spoken}
        endpoints: dict[str, str] = {}
        for endpoint, one in voices.items():
            endpoints.setdefault(one.node, endpoint)
        if len(endpoints) < 2:
            return None
        called_fit = Counter(member.name for one in voices.values() for member in one.members if member.is_fit)
        fit = {name for name, count in called_fit.items() if 2 * count > len(voices)}
        return RoutingTable(next(iter(voices.values())), endpoints, fit, turn)

    @property
    def all_are_replicas(self) -> bool:
        """Whether every node holds every key."""
        return self._overview.n >= len(self._zones)

    def endpoint_for(self, route: Destination) -> str | None:
        """Whom to ask first; None where that makes no difference, or nobody is known."""
        if self.all_are_replicas and not route.to_primary:
            return None
        choice = (partition_of(route.key, self._overview.partitions), route.to_primary)
        if choice not in self._chosen:
            self._chosen[choice] = self._choose(*choice)
        return self._chosen[choice]

    def without(self, endpoint: str) -> RoutingTable:
        """The same, but that this endpoint is not asked first any more."""
        left = {name: one for name, one in self._endpoints.items() if one != endpoint}
        return RoutingTable(self._overview, left, self._fit, self._turn)

    def _choose(self, partition: int, to_primary: bool) -> str | None:
        """By the cluster's own rule of placement. The primary is the first that is fit, for the cluster as for us."""
        if placement := self._overview.placement:
            names = tuple(self._names[node_id] for node_id in placement[partition] if node_id in self._names)
        else:
            names = replica_set(partition, self._zones, self._overview.n)
        if names and not to_primary:
            cut = self._turn % len(names)
            names = names[cut:] + names[:cut]
        return next((self._endpoints[name] for name in names if name in self._fit and name in self._endpoints), None)


LEARN_AFTER = 10
"""Requests for which all of that may help. A look is as dear as a few of them, and opens connections to all nodes."""
LOOK_EVERY_S = 30.0
"""While all is well: a node that has become unfit, or fit again, is a hop more until then."""
LOOK_AGAIN_S = 1.0
"""After a doubt, and twice as long each time while an endpoint is missing, behind or no member, up to LOOK_EVERY_S."""
LOOK_TIMEOUT_S = 1.0
"""A node that does not say who it is within this time is not asked first."""
SPREAD = 0.25
"""Looks of many clients shall not keep step."""

Ask = Callable[[str, float], Awaitable[bytes | None]]
"""(endpoint, seconds) -> its GET /v1/cluster; None where that could not be had in time. Raises nothing."""


class Router:
    """Routes the requests of one client. Create it on an event loop.

    first(), answered() and failed() may also be called from another thread. A race can only make routing worse until
    the next look.
    """

    route_of = staticmethod(route_of)

    def __init__(self, endpoints: Sequence[str], ask: Ask, source: random.Random | None = None) -> None:
        self._endpoints = endpoints
        self._loop = asyncio.get_running_loop()
        self._is_closed = False
        self._several: set[str] = set()
        """Behind which there are several nodes."""
        self._ask = ask
        self._random = source or random.Random()
        self._turn = self._random.randrange(1 << 16)
        self._table: RoutingTable | None = None
        self._asked_for = 0
        self._next_look_s = float("inf")
        self._pause_s = LOOK_AGAIN_S
        self._is_doubted = False
        self._looking: asyncio.Task[None] | None = None

    @staticmethod
    def route_to_primary(key: bytes) -> Destination:
        """Return the route to this key's primary."""
        return Destination(key, to_primary=True)

    async def close(self) -> None:
        """Learns nothing more."""
        self._next_look_s = float("inf")
        self._is_closed = True
        if self._looking is not None:
            self._looking.cancel()
            await asyncio.wait([self._looking])

    def first(self, route: Destination) -> str | None:
        """Whom to ask first; None where that makes no difference, or nothing is known."""
        table = self._table
        if table is not None and table.all_are_replicas and not route.to_primary and not self._is_doubted:
            return None
        now_s = self._loop.time()
        if self._asked_for < LEARN_AFTER:
            self._asked_for += 1
            if self._asked_for >= LEARN_AFTER:
                self._next_look_s = now_s
        if now_s >= self._next_look_s and self._looking is None:
            with suppress(RuntimeError):  # Another thread has closed the client and its loop.
                self._loop.call_soon_threadsafe(self._look)
        return None if table is None else table.endpoint_for(route)

    # -- what becomes of requests ----------------------------------------------------------------------------------

    def answered(self, endpoint: str, headers: Mapping[str, str]) -> None:
        """It has answered, so."""
        table = self._table
        if headers.get("Connection") == "close":  # it is about to stop
            self.failed(endpoint)
        signature = table.signatures.get(endpoint) if table is not None else None
        receipt = headers.get("KV-Receipt")
        if signature is None or receipt is None or signature in receipt + ",":
            return
        node, epoch = signature.rsplit(" ", 1)
        if node in receipt:
            self._doubt()
            return
        if epoch in receipt + ",":  # under another epoch, it may have replaced the one that was there
            self._several.add(endpoint)
        self.failed(endpoint)

    def failed(self, endpoint: str) -> None:
        """Nothing came of a request there, or it is not who it was taken for: others are asked first until a look."""
        if (table := self._table) is not None and endpoint in table.signatures:
            self._table = table.without(endpoint)
            self._doubt()

    def _doubt(self) -> None:
        if not self._is_doubted:
            self._pause_s = LOOK_AGAIN_S
            self._is_doubted = True
            self._next_look_s = min(self._next_look_s, self._in(LOOK_AGAIN_S))

    # -- looking ---------------------------------------------------------------------------------------------------

    def _look(self) -> None:
        if self._is_closed or self._looking is not None or self._loop.time() < self._next_look_s:
            return
        self._is_doubted, self._next_look_s = False, float("inf")
        self._looking = asyncio.create_task(self._look_at_all())  # noqa: TID251 - held here until it ends

    async def _look_at_all(self) -> None:
        try:
            told = await asyncio.gather(*(self._overview(endpoint) for endpoint in self._endpoints))
            self._learn({one: overview for one, overview in zip(self._endpoints, told, strict=True) if overview})
        finally:
            self._looking = None

    async def _overview(self, endpoint: str) -> Overview | None:
        page = None if endpoint in self._several else await self._ask(endpoint, LOOK_TIMEOUT_S)
        if page is None:
            return None
        try:
            return decode_overview(page)
        except msgspec.MsgspecError:  # no node, or one of another age
            return None

    def _learn(self, told: Mapping[str, Overview]) -> None:
        self._table = RoutingTable.of(told, self._turn)
        if self._is_doubted:
            self._pause_s = LOOK_AGAIN_S
        elif self._table is not None and len(self._table.signatures) == len(self._endpoints):
            self._pause_s = LOOK_EVERY_S
        self._next_look_s = self._in(self._pause_s)
        self._pause_s = min(2 * self._pause_s, LOOK_EVERY_S)

    def _in(self, seconds: float) -> float:
        return self._loop.time() + seconds * self._random.uniform(1 - SPREAD, 1 + SPREAD)
