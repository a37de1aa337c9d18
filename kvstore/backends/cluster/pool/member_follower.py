"""Keeps a client's endpoints up to date while nodes join and leave the cluster (the option `follow_members`).

- A background task probes one node every few seconds. If that node has a newer epoch, or if a node fails, the task
  refreshes the member list by requesting GET /v1/cluster from the configured and the advertised addresses.
- An advertised address receives requests only after a member has responded there. A configured address whose node was
  removed receives no requests, but every refresh tries it again.
- An address can pass to a node of another cluster at any time. So a node must have identified itself recently, in
  response to a probe without the access token, before it is sent anything else. A configured address must have the
  cluster's id. An advertised address must also have the random incarnation of a member.
"""

import asyncio
import contextvars
import logging
import math
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import Protocol

import msgspec

from kvstore.api.headers.node_identity import Identity
from kvstore.backends.cluster.pool.known_members import KnownMembers, Report
from kvstore.backends.cluster.pool.liveness_probe import PROBE_TIMEOUT_S, LivenessProbe
from kvstore.backends.cluster.transport.connections import Connections
from kvstore.backends.cluster.transport.node_endpoints import url_of
from kvstore.errors import NoNodeReachable
from kvstore.scheduling import timers
from kvstore.scheduling.race import first_result_of

POLL_INTERVAL_S = 2.0
"""The longest time between checks of the epoch. A client must notice a new member before all the others are gone."""
REFRESH_INTERVAL_S_MIN = 0.5
"""The shortest time between refreshes, which limits the load that failing requests can cause."""
REFRESH_INTERVAL_S_MAX = 30.0
"""The longest time between refreshes. A node can change its HTTP address without a change of the epoch."""
REPORT_TIMEOUT_S = 2.0
"""How long a refresh waits for one node, so that an unreachable address does not hold up the others for long."""
IDENTITY_VALID_S = 1.0
"""How long a node's identity is trusted. Stopping a node and starting another at its address takes longer."""

log = logging.getLogger("kvstore.client")


class Pool(Protocol):
    """The parts of NodePool that the follower uses."""

    connections: Connections
    liveness: LivenessProbe
    loop: asyncio.AbstractEventLoop
    now_s: Callable[[], float]

    def endpoint_at(self, address: str) -> str:
        """Return the URL for a HOST:PORT that a node advertised."""

    def use_endpoints(self, endpoints: tuple[str, ...]) -> None:
        """Send new requests to these endpoints."""

    def random_endpoint(self) -> str:
        """Return the endpoint of one of the nodes in use."""

    def endpoints_of(self, url: str) -> list[str]:
        """Return the endpoints of the nodes behind one URL."""

    async def fetch_overview(self, endpoint: str, timeout_s: float) -> bytes | None:
        """Return the body of the node's response to GET /v1/cluster, or None if the request fails."""


class MemberFollower:
    """Follows the members of one client's cluster.

    Blocking calls use it too, on their own threads, to verify endpoints and to report probes and failures.
    """

    def __init__(self, pool: Pool, configured: tuple[str, ...], known: KnownMembers | None = None) -> None:
        self._pool = pool
        self._configured = configured
        self.known = known or KnownMembers(configured)
        self._is_stopped = False

    def open(self) -> None:
        """Start following on the pool's event loop. What was learned on an earlier loop or before a fork is kept."""
        self._identities: dict[str, Identity | None] = {}
        self._verified_until_s: dict[str, float] = {}
        self._responding: frozenset[str] = frozenset()
        """The endpoints in use that responded to the last refresh."""
        self._refresh_needed = asyncio.Event()
        # The empty context keeps the trace of the application's first call out of the background requests.
        self._task = self._pool.loop.create_task(self._follow(), context=contextvars.Context())

    def stop(self) -> None:
        """Make the background task end soon, without waiting for it."""
        self._is_stopped = True

    async def close(self) -> None:
        """Cancel the background task and wait until it has ended."""
        self._task.cancel()
        await asyncio.wait([self._task])

    # -- checking who is at an address -----------------------------------------------------------------------------

    def is_verified(self, endpoint: str) -> bool:
        """Return True if a request may be sent to this endpoint without a probe."""
        return not self.known.cluster_id or self._pool.now_s() < self._verified_until_s.get(endpoint, -math.inf)

    async def verify(self, endpoint: str, timeout_s: float) -> None:
        """Raise NoNodeReachable unless a request may be sent to this endpoint. Probe the node if necessary."""
        if self.is_verified(endpoint):
            return
        if (error := await self._pool.liveness.probe(endpoint, timeout_s)) is not None:
            raise error
        if problem := self._identity_problem(endpoint):
            raise NoNodeReachable(problem)

    def note_probe(self, endpoint: str, headers: Mapping[str, str] | None) -> None:
        """Record the headers of the response to a probe, or None if the probe got no response."""
        self._verified_until_s.pop(endpoint, None)
        if headers is None:
            self._identities.pop(endpoint, None)
            return
        identity = Identity.from_headers(headers)
        self._identities[endpoint] = identity
        if self._identity_problem(endpoint) is None:
            self._verified_until_s[endpoint] = self._pool.now_s() + IDENTITY_VALID_S
        if identity and identity.cluster_id == self.known.cluster_id and identity.epoch > self.known.epoch:
            self._schedule_refresh(endpoint)

    def _identity_problem(self, endpoint: str) -> str | None:
        """Return why the last probe does not allow requests to this endpoint, or None if it does."""
        identity = self._identities.get(endpoint)
        is_configured = url_of(endpoint) in self._configured
        if identity is None:
            return None if is_configured else "the node did not identify itself"
        if identity.cluster_id == self.known.cluster_id and (
            is_configured or self.known.has_incarnation(identity.incarnation)
        ):
            return None
        return "the node is not a member of the cluster that this client first connected to"

    # -- refreshing the member list --------------------------------------------------------------------------------

    def note_failure(self, endpoint: str) -> None:
        """Record that a request failed at this endpoint. The node must identify itself again before the next one."""
        self._verified_until_s.pop(endpoint, None)
        self._schedule_refresh(endpoint)

    def _schedule_refresh(self, endpoint: str) -> None:
        """Schedule a refresh, unless the last refresh has already found that only other endpoints work."""
        if (url_of(endpoint) in self._responding or not self._responding) and not self._refresh_needed.is_set():
            with suppress(RuntimeError):  # Another thread has closed the client and its loop.
                self._pool.loop.call_soon_threadsafe(self._refresh_needed.set)

    async def _follow(self) -> None:
        pause_s = REFRESH_INTERVAL_S_MIN
        while not self._is_stopped:
            self._refresh_needed.clear()
            epoch = self.known.epoch
            await self._refresh()
            reached = {self.known.names.get(endpoint) for endpoint in self._responding}
            if reached and reached >= self.known.members.keys():
                pause_s = REFRESH_INTERVAL_S_MAX
            elif self.known.epoch != epoch:  # A new member may need a moment to start serving.
                pause_s = REFRESH_INTERVAL_S_MIN
            else:
                pause_s = min(2 * pause_s, REFRESH_INTERVAL_S_MAX if reached else POLL_INTERVAL_S)
            await timers.sleep(REFRESH_INTERVAL_S_MIN)
            with suppress(TimeoutError):
                async with timers.timeout(pause_s - REFRESH_INTERVAL_S_MIN):
                    await self._poll_until_refresh_is_needed()

    async def _poll_until_refresh_is_needed(self) -> None:
        while not self._refresh_needed.is_set() and not self._is_stopped:
            try:
                async with timers.timeout(POLL_INTERVAL_S):
                    await self._refresh_needed.wait()
            except TimeoutError:
                await self._poll(self._pool.random_endpoint())

    async def _poll(self, endpoint: str) -> None:
        """Schedule a refresh if this node has failed, has recovered or knows a newer epoch."""
        epoch = None
        with suppress(NoNodeReachable):
            await self.verify(endpoint, POLL_INTERVAL_S)
            source = self._identities.get(endpoint) or await self._load_report(endpoint)
            epoch = source.epoch if source else None
        if (epoch is not None) != (url_of(endpoint) in self._responding) or (epoch or 0) > self.known.epoch:
            self._refresh_needed.set()

    async def _refresh(self) -> None:
        """Ask all known addresses for the members, then ask the addresses that they report, and use what responds."""
        reports: dict[str, Report] = {}
        asked: set[str] = set()
        foreign: set[str] = set()
        while endpoints := [endpoint for endpoint in self._addresses() if endpoint not in asked]:
            asked.update(endpoints)
            loaded = await asyncio.gather(*map(self._load_first_report, endpoints))
            for endpoint, report in zip(endpoints, loaded, strict=True):
                if report is not None and self._is_from_own_cluster(endpoint, report, reports.values()):
                    reports[endpoint] = report
                elif report is not None:
                    foreign.add(endpoint)
            if reports:
                self.known = self.known.with_members_from(list(reports.values()))
        before = self.known.endpoints
        self.known = self.known.with_endpoints_from(reports, foreign, self._configured)
        self._responding = frozenset(self.known.names.keys() & reports.keys())
        if set(self.known.endpoints) != set(before):
            log.info("the client now uses these nodes: %s", ", ".join(self.known.endpoints))
            self._pool.use_endpoints(self.known.endpoints)

    def _addresses(self) -> Iterable[str]:
        """Return the configured endpoints, those in use and those that the members advertise, without duplicates."""
        addresses = (member.address for member in self.known.members.values())
        advertised = (self._pool.endpoint_at(str(address)) for address in addresses if address is not None)
        return dict.fromkeys((*self._configured, *self.known.endpoints, *advertised))

    def _is_from_own_cluster(self, endpoint: str, report: Report, accepted: Iterable[Report]) -> bool:
        """Return True if a report comes from the client's cluster. The first report decides which cluster that is."""
        cluster_id = self.known.cluster_id or next(iter(accepted), report).cluster_id
        is_known_member = report.sender is not None and self.known.has_incarnation(report.sender.incarnation)
        return (
            report.epoch > 0 and report.cluster_id == cluster_id and (endpoint in self._configured or is_known_member)
        )

    async def _load_first_report(self, url: str) -> Report | None:
        """Return the report of the first node behind a URL that sends one."""
        try:
            await self._pool.connections.addresses.is_one_node(url, REPORT_TIMEOUT_S)
        except NoNodeReachable:
            return None
        return await first_result_of(self._pool.endpoints_of(url), self._load_report, PROBE_TIMEOUT_S)

    async def _load_report(self, endpoint: str) -> Report | None:
        body = await self._pool.fetch_overview(endpoint, REPORT_TIMEOUT_S)
        try:
            return None if body is None else msgspec.json.decode(body, type=Report)
        except msgspec.MsgspecError:  # The server is not a node.
            return None
