"""Keeps this node's copy of the token table on disk, exchanges it with the members, and confirms that it is current.

A node stores one copy, which is as large as the table. It stores none in a cluster whose table survives any minority.
"""

import asyncio
from contextlib import suppress
from functools import partial
from math import inf

from msgspec import DecodeError, msgpack

from kvstore.cluster.coordination.internal_keys import InternalKeys
from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.membership.health import HealthFlag
from kvstore.cluster.membership.upgrade_gate import generations_of_protocol_22
from kvstore.cluster.model.consistency import majority
from kvstore.cluster.model.keys import TOKENS_KEY
from kvstore.cluster.model.locks.register import NotChanged
from kvstore.cluster.model.requests import ReplicasUnavailable
from kvstore.cluster.protocol.messages.heartbeats import HeartbeatReply
from kvstore.cluster.protocol.messages.replication import PeerResult, Respond, Unhealthy
from kvstore.cluster.protocol.messages.tokens import FetchTokens, StoreTokens, TableCopy, TokensStored
from kvstore.cluster.tokens.lease import ReadStart, SavedCopy, TokenLease, needs_announcements

SAVED_TOKENS = "token_table"
"""The node metadata key that stores the SavedCopy."""
READ_TIMEOUT_S = 1.5
"""The timeout of a read or a fetch of the table between near members."""
RETRY_S = 0.25
POLL_S = 0.02
ANNOUNCE_POLL_S = 0.002
NEEDS_MAJORITY = "managing tokens needs a majority of the members"


class TokenCopies:
    def __init__(self, services: NodeServices, keys: InternalKeys, *, was_rolled_back: bool) -> None:
        """`was_rolled_back` says that a release before 0.7.0 was the last to use the data directory."""
        self._services = services
        self._keys = keys
        self._now_s = services.context.clock.monotonic_s
        self._is_alive = services.context.transport.is_alive
        self._stored: SavedCopy | None = None
        with suppress(DecodeError):
            self._stored = msgpack.decode(services.engine.metadata.get(SAVED_TOKENS, b""), type=SavedCopy)
        self._ticket = 0
        """The commit that writes `_stored`."""
        generations = generations_of_protocol_22(services.engine.metadata)
        self.lease = TokenLease(
            services.node_id,
            services.context.clock,
            services.topology,
            lambda: generations,
            lambda: not services.health.flags & (HealthFlag.UNVERIFIED | HealthFlag.RECOVERING),
            self._stored,
        )
        self._announced: TableCopy | None = None
        self._fetching: asyncio.Task[None] | None = None
        self._needs_read = asyncio.Event()
        if was_rolled_back:
            self.require_read()

    def require_read(self) -> None:
        self.lease.require_read()
        self._save()

    def _save(self) -> None:
        saved = self.lease.saved if needs_announcements(self._services.topology()) else None
        if saved != self._stored:
            self._stored, commits = saved, self._services.commits
            if saved is None:
                commits.drop_metadata(SAVED_TOKENS)
            else:
                self._ticket = commits.set_metadata(SAVED_TOKENS, msgpack.encode(saved))

    @property
    def _timeout_s(self) -> float:
        return self._services.context.peer_health.distances.read_timeout_s(READ_TIMEOUT_S)

    # -- reads -------------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Read the table whenever this node needs that to grant leases, even if it checks no tokens itself."""
        while True:
            await self._needs_read.wait()
            self._needs_read.clear()
            if self.lease.needs_read and not await self._try_read():
                await asyncio.sleep(RETRY_S)

    async def current(self) -> TableCopy | None:
        """Return a table with every change that was acknowledged before this call, or None if none can be confirmed.

        A strong read and the members' heartbeats race, so that replicas which have stopped replying delay nothing.
        """
        began_s = self._now_s()
        deadline_s = began_s + self._timeout_s
        reading: asyncio.Task[TableCopy | None] = self._services.tasks.spawn(self._try_read(), "read the tokens")
        while not self.lease.is_confirmed_since(began_s):
            if not reading.done():
                await asyncio.wait([reading], timeout=POLL_S)
            elif found := reading.result():
                return found
            elif self._now_s() < deadline_s and self.lease.may_be_confirmed(self._is_alive):
                await asyncio.sleep(POLL_S)
            else:
                return None
        return self.lease.copy

    async def _try_read(self) -> TableCopy | None:
        try:
            return await self.read(self._now_s() + self._timeout_s)
        except NotChanged:
            return None

    async def read(self, deadline_s: float) -> TableCopy:
        """Read the table at the strong level, and adopt it. Raises NotChanged."""
        while True:
            start = self.lease.begin_read()
            if start.topology.is_expiring_tokens:
                reason = "a forced recovery has yet to expire the tokens"
                raise NotChanged(ReplicasUnavailable(start.topology.majority, 0, (), reason))
            record = await self._keys.read(TOKENS_KEY, deadline_s - self._now_s())
            version, table = (record.version, record.value) if record else (0, None)
            if copy := self._note_read(start, version, table):
                return copy

    def _note_read(self, start: ReadStart, version: int, table: bytes | None) -> TableCopy | None:
        if start.topology.is_expiring_tokens or not self.lease.note_read(start, version, table):
            return None
        self._save()
        return self.lease.copy

    # -- peers -------------------------------------------------------------------------------------------------------

    def on_heartbeat_reply(self, node_id: int, reply: HeartbeatReply, sent_s: float, sent_ms: int) -> None:
        if self.lease.note_report(node_id, reply.tokens_version, sent_s, sent_ms):
            fetch = partial(self._fetch, node_id)
            self._fetching = self._services.tasks.keep_running(self._fetching, fetch, "fetch the tokens")
        if self.lease.needs_read:
            self._needs_read.set()

    async def _fetch(self, node_id: int) -> None:
        reply = await self._services.send(node_id, FetchTokens(), self._timeout_s)
        if isinstance(reply, TableCopy) and self.lease.adopt(reply):
            self._save()

    def handle(self, request: FetchTokens | StoreTokens, respond: Respond, token: int) -> None:
        if isinstance(request, FetchTokens):
            respond(token, self.lease.copy or Unhealthy("this node has no copy of the tokens"))
        elif self.lease.adopt(request.copy):
            self._save()
            self._services.commits.on_durable(self._ticket, partial(respond, token, TokensStored()))
        else:
            respond(token, Unhealthy("this node has another topology"))

    # -- changes -----------------------------------------------------------------------------------------------------

    def require_majority(self) -> None:
        """Raise NotChanged if too few members are up to put a change into force."""
        topology = self._services.topology()
        live = set(filter(self._is_alive, topology.by_node_id))
        if needs_announcements(topology) and not self.lease.is_majority(live):
            raise self._too_few_members(live)

    async def announce(self, start: ReadStart, version: int, table: bytes | None, deadline_s: float) -> None:
        """Put the result of a strong read or change into force, so that no majority confirms an earlier table.

        Raises NotChanged.
        """
        copy = self._note_read(start, version, table)
        while needs_announcements(self._services.topology()):
            if copy and (copy == self._announced or await self._store_on_majority(copy, deadline_s)):
                self._announced = copy
                return
            copy = await self.read(deadline_s)

    async def _store_on_majority(self, copy: TableCopy, deadline_s: float) -> bool:
        """Return False if the topology has changed first."""
        services, ticket = self._services, self._ticket
        stored: set[int] = set()
        ask_at_s: dict[int, float] = {}

        def on_reply(node_id: int, reply: PeerResult) -> None:
            ask_at_s[node_id] = self._now_s() + RETRY_S
            if isinstance(reply, TokensStored):
                stored.add(node_id)

        while (topology := services.topology()).epoch == copy.epoch:
            if services.commits.committed >= ticket:
                stored.add(services.node_id)
            if self.lease.is_majority(stored):
                return True
            if self._now_s() >= deadline_s:
                raise self._too_few_members(stored & topology.by_node_id.keys())
            for node_id in topology.peers_of(services.node_id):
                if node_id not in stored and ask_at_s.get(node_id, -inf) <= self._now_s():
                    ask_at_s[node_id] = inf
                    services.context.transport.send(node_id, StoreTokens(copy), on_reply)
            await asyncio.sleep(ANNOUNCE_POLL_S)
        return False

    def _too_few_members(self, node_ids: set[int]) -> NotChanged:
        topology = self._services.topology()
        needed = majority(len(topology.voters))
        return NotChanged(ReplicasUnavailable(needed, len(node_ids), topology.names(node_ids), NEEDS_MAJORITY))
