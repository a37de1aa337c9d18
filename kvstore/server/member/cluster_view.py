"""Reports the cluster as one node sees it: the members, their health, the placement of keys, and repair progress."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Literal

import msgspec

from kvstore.cluster.identity.membership_state import MembershipState
from kvstore.cluster.link.handshake import RELEASE_TOO_OLD
from kvstore.cluster.link.resolver import is_ip_address
from kvstore.cluster.link.transport import PeerTransport
from kvstore.cluster.membership.failure_detector import HEARTBEAT_INTERVAL_S
from kvstore.cluster.membership.health import FLAG_DESCRIPTIONS, HealthFlag
from kvstore.cluster.membership.sickness import SICKNESS_DESCRIPTIONS, Sickness
from kvstore.cluster.membership.topology import Topology
from kvstore.cluster.node import ClusterNode
from kvstore.cluster.protocol.writes.retries import LONG_LOG_RETENTION_MS
from kvstore.cluster.snapshots.restore_status import UNFINISHED
from kvstore.server.config.node_config import NodeConfig
from kvstore.server.member.broken_links import BrokenLinkView, describe_links
from kvstore.server.member.known_addresses import HTTP_ADDRESSES, KnownAddresses
from kvstore.storage.ballot import unix_ms_of

OUTAGE_SHOWS_S = 2.5 * HEARTBEAT_INTERVAL_S
"""A peer that was already unreachable when a request began has missed a heartbeat after this long."""
BUSY_KEYS = 6
"""A primary that writes this many keys at once asks its clients to spread. Fewer writes would rarely form groups."""
PEER_WAIT_S = 1.5
"""How long a node waits for its peers after a start or a recovery, before it reports that it is ready without them.

Nodes that see different peers disagree about which node is a key's primary. Strong writes to that key could then
conflict with each other instead of waiting in one queue. A peer that does not use the node yet would also refuse
requests that need the node for their quorum.
"""
DNS_WAIT_S = 90.0
"""How long after its start a node is not ready while a DNS cache may keep it apart from a member that is up.

Their requests need a relay meanwhile, so a rolling restart must not stop the next member. The time covers two layers
of caches that keep an entry for 30 s, as in Kubernetes. After it, the link counts as broken for another reason.
"""

MemberState = Literal["self", "alive", "suspect", "down"]
"""A member's state as one node sees it: the node itself, heard from recently, silent for a while, or considered down.
"""


class SicknessView(msgspec.Struct, frozen=True):
    """Why a member has stepped aside as primary."""

    cause: str
    description: str


class MemberView(msgspec.Struct, frozen=True):
    """Describes one cluster member as this node sees it."""

    name: str
    node_id: int = msgspec.field(name="slot")
    """The member's numeric node id. It is part of every Paxos ballot that the member issues, and is never reused."""
    http: str | None
    """The HOST:PORT of the member's HTTP API, or None until the member has reported it."""
    peer: str
    """The HOST:PORT at which other nodes reach the member."""
    zone: str
    """The member's zone, or empty if zones are not used."""
    state: MemberState
    incarnation: str | None
    """The id of the member's data directory, as 32 hexadecimal digits, or None until the member has reported it."""
    unfit: tuple[str, ...] = ()
    """The reasons why the member is unhealthy: those that it reported, and any clock skew that this node measured."""
    protocol: int | None = None
    """The member's last known peer protocol version, or None if this node has not learned it yet."""
    sickness: SicknessView | None = None
    """Set while the member is sick. `unfit` has the description too, so that older clients avoid the member."""
    last_http: str | None = None
    """While `http` is None, the address from before this node's start. Clients must not use it as an endpoint, because
    a copy of a data directory knows the addresses of the original cluster.
    """


class ClusterView:
    """This node's current view of the cluster. Every method returns from memory and never blocks."""

    topology: Topology
    """The topology under which this node serves requests."""
    is_outside_cluster: bool
    """True if this node serves no data because it is waiting to join, is about to leave, or was removed."""
    is_removed: bool

    def __init__(
        self,
        config: NodeConfig,
        state: MembershipState,
        cluster: ClusterNode,
        transport: PeerTransport,
        is_draining: Callable[[], bool],
    ) -> None:
        self._not_serving_reason = state.not_serving_reason
        self._membership_state = state
        self._membership = state.membership
        self._cluster = cluster
        self._transport = transport
        self._clock = transport.local.clock
        self._is_draining = is_draining
        self.node_id = cluster.node_id
        self.node_name = config.name
        self.cluster_name = config.cluster_name
        self._started_s = float("inf")
        self.gate = cluster.gate
        self.policies = cluster.policies
        """This node's copy of the policies, which it has even while it is not serving."""
        self.restore_status = cluster.restore_status
        self.cluster_time_ms = cluster.ballots.cluster_time_ms
        store = partial(cluster.commits.set_metadata, HTTP_ADDRESSES)
        self._addresses = KnownAddresses(cluster.engine.metadata.get(HTTP_ADDRESSES), state.topology, store)
        transport.local.on_identity = self._addresses.record
        state.subscribe(self._follow_topology)

    def _follow_topology(self) -> None:
        self.topology = self._membership.topology
        self.site = self.topology.site_of(self.node_name)
        self.is_outside_cluster = self._not_serving_reason() is not None
        self.is_removed = not (self._membership_state.is_member or self._membership_state.is_joining)

    def mark_started(self) -> None:
        """Begin the periods PEER_WAIT_S and DNS_WAIT_S, in which this node's readiness waits for its peers."""
        self._started_s = self._clock.monotonic_s()

    def offers_request_ids(self) -> bool:
        """Return True if clients may put this node's time into request ids, which make their writes safe to retry."""
        cluster, now_ms = self._cluster, self.cluster_time_ms()
        if unix_ms_of(max(cluster.watermarks.gc_watermarks.values(), default=0)) >= now_ms:
            return False  # The clocks were set back. An id from before the last purge would have an unknown outcome.
        if unix_ms_of(self._highest_ballot()) > now_ms + LONG_LOG_RETENTION_MS:
            return False  # So would any id for a key that has forgotten later ids while the clocks were ahead.
        return not cluster.health.flags & HealthFlag.BAD_CLOCK

    def _highest_ballot(self) -> int:
        """Include the ballots of writable peers, because this node also forwards writes of keys that it never saw."""
        peers = self._cluster.peer_health
        reported = [ballot for node_id, ballot in peers.highest_ballots.items() if peers.is_writable(node_id)]
        return max([self._cluster.ballots.highest, *reported])

    @property
    def members(self) -> Sequence[MemberView]:
        """All members of the cluster, including this node, in order of node id."""
        return [self._member_view(node_id) for node_id in sorted(self.topology.by_node_id)]

    @property
    def broken_links(self) -> Sequence[BrokenLinkView]:
        """The broken links of this node and of the members that it reaches."""
        return describe_links(self._cluster.broken_links(), self.topology.name_of)

    @property
    def missing_links(self) -> list[tuple[str, str]]:
        """The source and the target of each missing connection, even if it does not count as broken yet."""
        members, links = self.topology.by_node_id, self._cluster.relays.links
        pairs = ((source, target) for source in members for target in links.missing_at(source) if target in members)
        return [(members[source].name, members[target].name) for source, target in pairs]

    def is_every_member_responsive(self, for_s: float) -> bool:
        """Return True if a request that failed after `for_s` seconds cannot have failed because of an outage."""
        cluster = self._cluster
        if for_s < OUTAGE_SHOWS_S or self.topology.change is not None or cluster.broken_links():
            return False
        if self.disk_stall_s() >= for_s / 2:
            return False
        return not self._members_with_read_errors() and all(
            cluster.peer_health.is_writable(node_id)
            and node_id not in cluster.peer_health.sick
            and (node_id == self.node_id or not cluster.transport.is_quiet(node_id))
            for node_id in self.topology.by_node_id
        )

    def disk_stall_s(self) -> float:
        return self._cluster.peer_health.disk_stall_s()

    def outage_start(self, name: str) -> tuple[int, bool] | None:
        """Return since when in Unix ms a member has been unreachable, and whether this node ever reached it before."""
        node_ids = [member.node_id for member in self.topology.members if member.name == name]
        return self._cluster.superseded_writes.outages.ongoing(node_ids[0]) if node_ids else None

    def describe_unhealthy(self) -> str:
        """Say why members cannot serve requests. Return "" unless a member is up but unhealthy."""
        services = self._cluster.services
        return services.describe_unhealthy(self.topology.by_node_id, self._members_with_read_errors())

    def _members_with_read_errors(self) -> list[int]:
        own = {self.node_id: self._cluster.services.engine.recent_read_error is not None}
        has_errors = self._cluster.peer_health.has_read_errors | own
        return [node_id for node_id in self.topology.by_node_id if has_errors.get(node_id)]

    def _member_view(self, node_id: int) -> MemberView:
        member = self.topology.by_node_id[node_id]
        identity = (
            self._transport.local.identity() if node_id == self.node_id else self._transport.identities.get(node_id)
        )
        sickness = self._sickness(node_id)
        return MemberView(
            name=member.name,
            node_id=node_id,
            http=identity.http if identity is not None else None,
            last_http=self._addresses.by_node_id.get(node_id) if identity is None else None,
            peer=member.peer,
            zone=member.zone,
            state=self._state(node_id),
            incarnation=identity.data_dir_incarnation if identity is not None else None,
            unfit=(*self._health_problems(node_id), *([sickness.description] if sickness else [])),
            protocol=self.gate.protocols.get(node_id),
            sickness=sickness,
        )

    def _sickness(self, node_id: int) -> SicknessView | None:
        sickness = self._cluster.peer_health.sickness_of(node_id)
        if not sickness or self._state(node_id) == "down":
            return None
        return SicknessView(sickness.label, SICKNESS_DESCRIPTIONS[sickness])

    def sickness_for_clients(self) -> Sickness:
        """Return this node's sickness if clients should use another member because of it, and otherwise NONE."""
        peer_health = self._cluster.peer_health
        is_replaceable = peer_health.sick and peer_health.should_clients_leave(self.topology.by_node_id)
        return peer_health.own_sickness if is_replaceable else Sickness.NONE

    def _state(self, node_id: int) -> MemberState:
        if node_id == self.node_id:
            return "self"
        if self._cluster.transport.is_alive(node_id):
            return "alive"
        return "suspect" if self._transport.is_connected(node_id) else "down"

    def _health_problems(self, node_id: int) -> tuple[str, ...]:
        cluster = self._cluster
        if node_id == self.node_id:
            return tuple(self._own_health_problems())
        if self.topology.name_of(node_id) in self._transport.too_old_peers():
            return (RELEASE_TOO_OLD,)
        clock_problem = cluster.clock_monitor.rejection_reason(node_id)
        flags = cluster.peer_health.flags.get(node_id, HealthFlag(0))
        if clock_problem is None:
            return tuple(FLAG_DESCRIPTIONS[flag] for flag in flags)
        return (clock_problem, *(FLAG_DESCRIPTIONS[flag] for flag in flags & ~HealthFlag.BAD_CLOCK))

    def _own_health_problems(self) -> list[str]:
        """Return the reasons why this node is unhealthy. If there are any, also include why its peers reject it."""
        if (not_serving := self._not_serving_reason()) is not None:
            return [not_serving]
        reasons = list(dict.fromkeys(self._cluster.health.reasons))
        if reasons:
            rejections = self._transport.rejections()
            reasons += [f"rejected by {', '.join(names)}: {reason}" for reason, names in rejections.items()]
            if too_old := self._transport.too_old_peers():
                reasons.append(f"it refuses {', '.join(too_old)}: {RELEASE_TOO_OLD}")
        return reasons

    def primary(self, partition: int) -> str:
        """Return the name of a partition's primary, or of its first replica if no replica can act as primary."""
        topology = self.topology
        node_id = self._cluster.peer_health.primary_of(topology.replica_ids[partition])
        return topology.by_node_id[self.preference_list(partition)[0] if node_id is None else node_id].name

    def is_busy_primary(self) -> bool:
        """Return True if clients should send their writes through the other replicas too."""
        return len(self._cluster.primary.queues) >= BUSY_KEYS and self._cluster.order_switch.is_shared

    def preference_list(self, partition: int) -> tuple[int, ...]:
        """Return the ids of a partition's replicas, in the order in which they become its primary."""
        return self._cluster.peer_health.by_preference(self.topology.replica_ids[partition])

    @property
    def shared_orders(self) -> list[tuple[int, ...]]:
        """The order of preference of each replica set, or nothing while each partition uses its stored order."""
        n = self.topology.n
        return sorted({node_ids[:n] for node_ids in self._cluster.peer_health.shared_order.values()})

    @property
    def convergence(self) -> dict[str, object]:
        """The progress of hinted handoff, anti-entropy and recovery on this node, as reported by GET /v1/cluster."""
        cluster = self._cluster
        stats = self._cluster.anti_entropy.stats
        sync_status = stats.sync_status()
        last_s = stats.last_round_s
        undelivered = cluster.undelivered_writes()
        return {
            "unfit": self._own_health_problems(),
            "hints": len(cluster.hints),
            "hints_bytes": cluster.hints.size_bytes,
            "hints_sole": cluster.hints.only_copy_count,
            "kept_aside": len(cluster.displaced_writes),
            "undelivered_oldest_s": round(undelivered.oldest_s, 1),
            "outbox_bytes": cluster.outbox.store.size_bytes,
            "outbox_oldest_s": cluster.outbox.store.oldest_age_s(cluster.ballots.now_ms()),
            "superseded_writes": undelivered.superseded,
            "partitions_in_sync": sync_status.in_sync,
            "partitions_differing": sync_status.differing,
            "partitions_unchecked": sync_status.unchecked,
            "anti_entropy_age_s": None if last_s is None else round(self._clock.monotonic_s() - last_s, 1),
            "quarantined": len(cluster.replica.states.corrupt),
            "recovering_partitions": len(cluster.health.recovering),
            "purge_held_back_by": cluster.tombstone_gc.obstacles(),
        }

    def not_ready_for_weak_reasons(self) -> Sequence[str]:
        """Return the reasons why this node should not receive weak and eventual requests, which need no quorum."""
        serves_alone = self._cluster.health.serves_weak_alone and self._not_serving_reason() is None
        reasons = [*(() if serves_alone else self._own_health_problems()), *self._lifecycle_problems()]
        if self._cluster.outbox.is_full():
            reasons.append("outbox full: this node rejects weak changes until it has delivered others")
        return reasons

    def _lifecycle_problems(self) -> list[str]:
        """Return the reasons to avoid a node while it is sick or stops, a restore runs, or the cluster forms."""
        reasons = []
        if sickness := self.sickness_for_clients():
            reasons.append(f"{self.node_name} is sick ({SICKNESS_DESCRIPTIONS[sickness]})")
        if self._is_draining():
            reasons.append("this node is stopping and is finishing the requests in progress")
        if self._not_serving_reason() is not None:
            return reasons
        if self.restore_status.is_unfinished:
            reasons.append(UNFINISHED)
        if not self._membership.is_formed:
            waiting = ", ".join(self._membership.unknown_zones)
            reasons.append(
                f"the cluster is still starting and is waiting for these members to report their zones: {waiting}"
            )
        return reasons

    def not_ready_reasons(self) -> Sequence[str]:
        """Return the reasons why this node should not receive requests, or an empty list if it is ready."""
        reasons = self._own_health_problems() + self._lifecycle_problems()
        if self._not_serving_reason() is not None:
            return reasons
        missing = [member.name for member in self.topology.members if self._state(member.node_id) == "down"]
        if missing and self._clock.monotonic_s() < self._started_s + PEER_WAIT_S:
            reasons.append(f"this node has just started and is still connecting to {', '.join(missing)}")
        elif not reasons and (unlinked := self._unlinked_peers()):
            reasons.append(
                f"this node has just started and still lacks a direct link with {', '.join(unlinked)}; "
                "a DNS cache may have an old IP address"
            )
        elif not reasons and (unaware := self._unaware_peers()):
            reasons.append(f"this node is waiting for these members to begin using it: {', '.join(unaware)}")
        if not missing and self._cluster.first_balance.is_pending:
            reasons.append("the new cluster is arranging its replicas in groups")
        if not self._cluster.is_majority_visible():
            reasons.append(self.no_majority_reason())
        return reasons

    def _unlinked_peers(self) -> list[str]:
        """Return the members that are up, but that an outdated DNS entry may have kept apart from this new process."""
        if self._clock.monotonic_s() >= self._started_s + DNS_WAIT_S:
            return []
        own = self.topology.by_node_id[self.node_id]
        return [
            member.name
            for member in self.topology.members
            if member.node_id != self.node_id
            and not self._transport.has_connected_both_ways(member.node_id)
            and not (is_ip_address(member.peer_host) and is_ip_address(own.peer_host))
            and self._cluster.relays.is_reached_by_a_peer(member.node_id)
        ]

    def _unaware_peers(self) -> list[str]:
        """Return the peers that do not count this node towards their quorums yet, just after a start or a recovery."""
        unaware_s, oldest_s = self._cluster.heartbeats.unaware_peers_s, self._clock.monotonic_s() - PEER_WAIT_S
        return [member.name for member in self.topology.members if unaware_s.get(member.node_id, oldest_s) > oldest_s]

    def no_majority_reason(self) -> str:
        if not self._cluster.is_majority_reachable():
            return "quorum unavailable: this node cannot reach a majority of the replicas of any partition"
        causes = self.describe_unhealthy()
        return f"too few healthy replicas: a majority is reachable, but cannot accept writes ({causes})"
