"""Asks other nodes which cluster they belong to, and applies the rules of cluster/membership/founding.py.

A new node asks all listed members. Later it asks those that reject it and, until its first write, those that it is not
connected to. A healthy cluster therefore sends nothing.
"""

import asyncio
from contextlib import suppress
from zlib import crc32

import structlog
from msgspec.structs import replace

from kvstore.cluster.identity.membership_state import MembershipState
from kvstore.cluster.identity.settings import IdentitySettings
from kvstore.cluster.link.discovery import DiscoveryFailure, fetch_claim
from kvstore.cluster.link.handshake import HANDSHAKE_TIMEOUT_S, SEPARATE_CLUSTERS
from kvstore.cluster.link.outgoing import REJECTED_RETRY_S_MAX
from kvstore.cluster.link.transport import PeerTransport
from kvstore.cluster.membership.founding import ClusterClaim, FoundingCheck
from kvstore.cluster.model.addresses import HostPort
from kvstore.cluster.node import ClusterNode
from kvstore.cluster.recovery.startup_check import StateIntegrity

INTERVAL_S = 1.0
"""The pause between two rounds of questions. A claim from a second cluster starts the next round at once."""
CLAIM_KEPT_S = 2 * REJECTED_RETRY_S_MAX
"""How long a claim counts after it arrived. A node that was rejected calls again within this time."""
CLAIMS_MAX = 256
"""The most claims that are kept, beyond which those of unlisted nodes are ignored."""
WAIT_LOGGED_AFTER_S = 3.0
"""How long a new node waits for its members before it logs why. Members that start together log nothing."""
DIRECTORIES_MAX = 200
"""The most data directories in a claim, which must fit into one frame of the handshake."""
log = structlog.get_logger()


class ClusterSurvey:
    """Keeps this node from founding a second cluster, and from mixing its data with that of a second cluster."""

    def __init__(
        self, settings: IdentitySettings, state: MembershipState, cluster: ClusterNode, transport: PeerTransport
    ) -> None:
        """Hold back the node's startup check, and begin to answer in handshakes. `run` asks the other nodes."""
        self._settings = settings
        self._state = state
        self._cluster = cluster
        self._transport = transport
        self._now_s = cluster.clock.monotonic_s
        self._startup_check = cluster.state_loss.startup_check
        self._written = cluster.services.directory().informants
        self._check = FoundingCheck(self._written)
        self._heard_s: dict[str, float] = {}
        self._questions: dict[str, asyncio.Task[None]] = {}
        self._wake = asyncio.Event()
        self._logged_nodes: list[str] = []
        self._logged_wait: str | None = None
        self._startup_check.hold_reason = self._hold_reason
        transport.local.claim = self.claim
        transport.local.on_claim = self._on_claim
        self._apply_informants()

    def claim(self) -> ClusterClaim:
        """Return what this node tells other nodes about its cluster."""
        cluster, check = self._cluster, self._startup_check
        topology = self._state.topology()
        has_data = cluster.has_data()
        is_alone = len(topology.members) == 1 and not (topology.is_changed or cluster.topology_register.state.record)
        is_lost = check.integrity is StateIntegrity.LOST
        is_verified = not check.is_new and self._state.membership.is_formed and not self._check.other_cluster
        asks_to_join = is_alone and bool(self._settings.join) and not has_data
        return ClusterClaim(
            topology.cluster_id,
            str(self._settings.advertised_peer),
            is_founded=self._state.is_member and (is_lost or is_verified) and not asks_to_join,
            has_data=has_data,
            is_changed=topology.is_changed,
            is_alone=is_alone,
            directories=self._known_directories() if is_verified and not is_lost else {},
            cluster_name=self._settings.cluster_name,
        )

    def _known_directories(self) -> dict[int, int]:
        topology = self._state.topology()
        known = self._cluster.state_loss.peers.incarnations() | {self._state.node_id: self._cluster.engine.incarnation}
        crcs = self._check.with_inherited({node_id: crc32(each.encode()) for node_id, each in known.items()})
        return {node_id: crcs[node_id] for node_id in sorted(crcs.keys() & topology.by_node_id)[:DIRECTORIES_MAX]}

    def separate_nodes(self) -> dict[str, str]:
        """Return the peer addresses of the running nodes that belong to a second cluster, by name."""
        return {name: self._check.claims[name].peer for name in self._check.separate_nodes(self.claim())}

    def _listed(self) -> dict[str, HostPort]:
        """Return the other members. Until the first membership change, those in an edited --members count too."""
        topology = self._state.topology()
        configured = () if topology.is_changed else self._settings.members
        listed = {member.name: HostPort(member.host, member.port) for member in configured}
        listed |= {member.name: HostPort(member.peer_host, member.peer_port) for member in topology.members}
        listed.pop(self._settings.name, None)
        return listed

    # -- collecting claims -------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Ask the listed members and act on their claims, until cancelled. The cluster node must have started."""
        started_s = self._now_s()
        while True:
            self._wake.clear()
            await self._ask_members()
            self._give_way()
            self._apply_informants()
            self._cluster.state_loss.repeat_startup_check()
            self._log_separate_nodes()
            if self._now_s() >= started_s + WAIT_LOGGED_AFTER_S:
                self._log_wait()
            with suppress(TimeoutError):
                async with asyncio.timeout(INTERVAL_S):
                    await self._wake.wait()

    async def _ask_members(self) -> None:
        for name in [name for name, heard_s in self._heard_s.items() if heard_s + CLAIM_KEPT_S < self._now_s()]:
            self._forget(name)
        self._questions = {name: task for name, task in self._questions.items() if not task.done()}
        for name, address in self._members_to_ask().items():
            self._start_question(name, address)
        if self._questions:
            await asyncio.wait(self._questions.values(), timeout=HANDSHAKE_TIMEOUT_S)

    def _start_question(self, name: str, address: HostPort) -> None:
        if name not in self._questions or self._questions[name].done():
            self._questions[name] = self._cluster.tasks.spawn(self._ask(name, address), f"ask {name} for its claim")

    def _members_to_ask(self) -> dict[str, HostPort]:
        listed = self._listed() if self._state.is_member else {}
        if not listed:
            return {}
        own = self.claim()
        if not own.is_founded or (not own.has_data and self._check.separate_nodes(own)):
            return listed
        rejecting = {name for names in self._transport.rejections().values() for name in names}
        members = self._state.topology().members
        skipped = {each.name for each in members if own.has_data or self._transport.is_connected(each.node_id)}
        return {name: address for name, address in listed.items() if name in rejecting or name not in skipped}

    async def _ask(self, name: str, address: HostPort) -> None:
        answer = await fetch_claim(address.host, address.port, name, self._transport.local)
        if isinstance(answer, DiscoveryFailure):
            self._check.answers[name] = f"no valid answer from {address}: {answer}"
            self._forget(name)
            return
        # Another node may answer at a member's address. Its cluster stops a new node, but it speaks for no member.
        responder, claim = answer
        self._check.answers[name] = claim if responder == name else f"{responder} answers at its address {address}"
        if responder == name or (claim.is_founded and not self.claim().is_founded):
            self._record(name, claim, is_listed=True)

    def _on_claim(self, name: str, claim: ClusterClaim) -> str | None:
        """Record the claim from a handshake with an authenticated node, and return the reason to reject it, or None."""
        own = self.claim()
        member = self._state.topology().by_name.get(name)
        is_connected = member is not None and self._transport.is_connected(member.node_id)
        listed = self._listed()
        has_room = name in listed or name in self._check.claims or len(self._check.claims) < CLAIMS_MAX
        # A caller has not shown that it runs at the member's address, so it cannot speak for a connected member.
        if has_room and not is_connected:
            separate_before = self._check.separate_nodes(own)
            self._record(name, claim, name in listed)
            if self._check.separate_nodes(own) != separate_before:
                self._wake.set()
        if not own.is_founded and name in listed and isinstance(self._check.answers.get(name), str):
            self._start_question(name, listed[name])  # The member has just started, so do not wait for the next round.
        return SEPARATE_CLUSTERS if self._check.refuses(own, claim, listed) else None

    def _record(self, name: str, claim: ClusterClaim, is_listed: bool) -> None:
        self._heard_s[name] = self._now_s()
        self._check.record(self.claim(), name, claim, is_listed)
        self._apply_informants()

    def _forget(self, name: str) -> None:
        self._heard_s.pop(name, None)
        self._check.claims.pop(name, None)

    # -- acting on them ----------------------------------------------------------------------------------------

    def _give_way(self) -> None:
        if not self._check.claims:
            return
        own = self.claim()
        if self._has_topology_of_other_cluster(own):
            own = replace(own, is_changed=False)
        if (name := self._check.give_way(own, self._listed())) is not None:
            self._cluster.state_loss.report_loss(
                f"the data directory is new: {name} knows this member with another one, and has the cluster's data"
            )

    def _has_topology_of_other_cluster(self, own: ClusterClaim) -> bool:
        """Return True if the topology lists a node of a second cluster that this node has never known as a member.

        A peer that has given way first adopts that cluster's topology, and passes it on.
        """
        never_met = {each.name for each in self._state.topology().members if each.node_id not in own.directories}
        return not never_met.isdisjoint(self._check.separate_nodes(own))

    def _apply_informants(self) -> None:
        """Store the nodes of another cluster if they have changed, and refuse clients while there are any."""
        check = self._check
        if check.other_cluster and self.claim().is_founded:
            check.other_cluster.clear()
        if (packed := check.pack()) != self._written:
            self._written = packed
            self._cluster.commits.change_metadata(self._cluster.services.directory().note_informants(packed))
        reason = self._join_advice()
        if reason != self._state.other_cluster_reason:
            self._state.stay_out(reason)
            if reason is not None:
                log.error("this node serves no requests, because a cluster exists already", reason=reason)

    def _join_advice(self) -> str | None:
        if not (informants := self._check.other_cluster):
            return None
        name, peer = min(informants.items())
        return (
            f"this node forms no cluster of its own, because {name} already belongs to one. To make it a member of "
            f"that cluster, restart it with `--join {peer}` in place of --members. If that cluster is no longer "
            "needed, stop its nodes, and restart this node with an empty data directory"
        )

    def _hold_reason(self) -> str | None:
        """Return why this node must not pass its startup check, whatever its peers have replied, or None."""
        return self._state.other_cluster_reason or self._founding_wait()

    def _founding_wait(self) -> str | None:
        """Return for whom this node waits before it may found the cluster, and why, or None."""
        startup_check, topology = self._startup_check, self._state.topology()
        if not startup_check.is_new or startup_check.has_verified_peer:
            return None
        awaited = self._check.awaited(topology.cluster_id, self._listed(), startup_check.replied_names)
        if not awaited:
            return None
        members = ", ".join(f"{name} ({reason})" for name, reason in awaited.items())
        return (
            "this node's data directory is new, and it founds a cluster only after every listed member has answered "
            f"that it has none. Waiting for: {members}"
        )

    def _log_wait(self) -> None:
        is_waiting = self._startup_check.integrity is StateIntegrity.UNVERIFIED and not self._check.other_cluster
        reason = self._founding_wait() if is_waiting else None
        if reason not in (None, self._logged_wait):
            log.warning("this node serves no requests until the other members have answered", reason=reason)
        self._logged_wait = reason

    def _log_separate_nodes(self) -> None:
        names = self._check.separate_nodes(self.claim()) if self._check.claims else []
        if names and names != self._logged_nodes:
            log.error("Two clusters: other nodes have formed a separate cluster; run `kvstore status`", nodes=names)
        self._logged_nodes = names
