"""Tracks whether a running node is waiting to join a cluster, is a member, is leaving, or has been removed."""

import asyncio
import secrets
from collections.abc import Callable

from kvstore.cluster.identity.accepted_loss import accept_loss, has_loss_to_accept, require_acceptance
from kvstore.cluster.identity.joining import Joiner
from kvstore.cluster.identity.settings import IdentitySettings
from kvstore.cluster.identity.stored_identity import load_topology, plan_start, separate_directory_error
from kvstore.cluster.link.discovery import DiscoveryFailure
from kvstore.cluster.link.handshake import CHANGED_MEMBERSHIP_VERSION, PROTOCOL_VERSION, HandshakeRejected, NodeIdentity
from kvstore.cluster.link.tls import TlsProvider
from kvstore.cluster.membership.directory_state import DirectoryState
from kvstore.cluster.membership.membership import FORMING, Membership
from kvstore.cluster.membership.topology import Member, Topology, initial_topology
from kvstore.cluster.model.addresses import HostPort
from kvstore.cluster.runtime.tasks import Tasks, set_result_once
from kvstore.storage.engine import DatabasePreview, StorageEngine
from kvstore.storage.group_commit import GroupCommit


async def check_database(
    settings: IdentitySettings, tls: TlsProvider | None, directory_identity: Callable[[], str], preview: DatabasePreview
) -> None:
    """Raise DataDirectoryUnusable before the database is opened for writing, if the node must not start on it.

    `directory_identity` returns the birth time of the database file, which may not exist before this call.
    """
    process = f"{preview.incarnation}.{secrets.token_hex(8)}"

    def joiner(known: Topology) -> Joiner:
        return Joiner(settings, lambda: _identity_of(settings, known, process), tls)

    directory = DirectoryState(preview.metadata)
    plan = await plan_start(
        settings,
        directory,
        directory_identity(),
        lambda known, peers: joiner(known).fetch_from_peers(peers),
    )
    if plan.must_reset and not preview.is_empty:
        raise separate_directory_error(settings)
    if plan.copy_of is None and has_loss_to_accept(settings, directory, plan.topology):
        require_acceptance(settings, preview)
    if (known := plan.topology) is not None and settings.join and len(known.members) == 1 and not known.is_changed:
        # The node forms a cluster by itself. It would keep running alone, while the operator waited for it to join.
        result = await joiner(known).fetch_from_seeds()
        if isinstance(result, DiscoveryFailure) and result.is_other_cluster:
            raise separate_directory_error(settings)


def _identity_of(settings: IdentitySettings, topology: Topology, process: str) -> NodeIdentity:
    return NodeIdentity(
        CHANGED_MEMBERSHIP_VERSION if topology.is_changed else PROTOCOL_VERSION,
        topology.cluster_id,
        settings.name,
        process,
        topology.by_name.get(settings.name, settings).zone,
        str(settings.advertised_http),
    )


class MembershipState:
    """Holds a node's topology and node id, and decides whether the node may serve clients. Call `load` first."""

    membership: Membership
    node_id: int
    is_founding: bool
    """True if the data directory is new and this node is one of the initial members of the cluster."""
    is_joining: bool
    """True if the data directory is new and this node was started with --join, so it has never been a member."""

    def __init__(
        self,
        settings: IdentitySettings,
        engine: StorageEngine,
        commits: GroupCommit,
        tasks: Tasks,
        tls: TlsProvider | None = None,
    ) -> None:
        self._settings = settings
        self._engine = engine
        self._commits = commits
        self._tasks = tasks
        self._process_id = secrets.token_hex(8)
        self._tls = tls
        self._joiner = Joiner(settings, self.identity, tls)
        self._admission_task: asyncio.Task[None] | None = None
        self._subscribers: list[Callable[[], None]] = []
        self.other_cluster_reason: str | None = None
        """Why this node serves no clients although it is a member according to its own topology, or None."""
        self.is_serving = False
        """True if this node accepts client requests."""
        self.admission: asyncio.Future[Topology] = asyncio.get_running_loop().create_future()
        """A future that completes with the cluster's topology when this node is added as a member. The node then
        restarts under its new node id.
        """

    async def load(self, directory_identity: str, now_ms: int, admitted_to: Topology | None) -> None:
        """Load the topology and node id from the data directory, or derive them from the settings if the directory is
        new.

        Args:
            directory_identity: The birth time of the database file, which reveals whether the file is a copy.
            now_ms: The current Unix time in milliseconds.
            admitted_to: The topology that admitted this node, if the node is restarting for that reason.

        Raises:
            DataDirectoryUnusable: The data directory does not match the settings.
        """
        settings = self._settings
        engine = self._engine
        if admitted_to is not None:
            await engine.write(DirectoryState(engine.metadata).admit(settings.name, settings.cluster_name, admitted_to))
        known = admitted_to or await load_topology(settings, engine, directory_identity, now_ms, self._fetch_topology)
        if settings.accept_loss and has_loss_to_accept(settings, directory := DirectoryState(engine.metadata), known):
            known = accept_loss(known or self._initial_topology()[0])  # check_database has compared the ids.
            await engine.write(directory.assign(settings.name, settings.cluster_name, known, known.members[0].node_id))
        self.is_joining = known is None and bool(settings.join)
        self.is_founding = known is None and not settings.join
        topology, unknown_zones = self._initial_topology() if known is None else (known, set())
        self.membership = Membership(topology, unknown_zones=unknown_zones, on_formed=self._persist)
        stored_id = DirectoryState(engine.metadata).node_id
        self.node_id = topology.by_name[settings.name].node_id if stored_id is None else stored_id
        if known is None and not unknown_zones:
            self._persist(topology)
        self._update_serving()

    def _initial_topology(self) -> tuple[Topology, set[str]]:
        """Return the topology for a new data directory, and the names of the members whose zones are still unknown.

        The topology must not be used for requests until all of those members have reported their zones.
        """
        settings = self._settings
        if settings.join:
            alone = (
                Member(settings.name, 0, settings.advertised_peer.host, settings.advertised_peer.port, settings.zone),
            )
            return Topology(settings.cluster_name, FORMING, alone, settings.replicas, settings.partitions), {
                settings.name
            }
        zones = {member.name: member.zone for member in settings.members} | {settings.name: settings.zone}
        addresses = {member.name: (member.host, member.port) for member in settings.members}
        topology = initial_topology(
            settings.cluster_name,
            addresses,
            zones,
            settings.replicas,
            settings.partitions,
            is_of_copies=settings.new_cluster,
        )
        return topology, {name for name, zone in zones.items() if settings.zone and not zone}

    async def _fetch_topology(self, known: Topology, peers: list[HostPort]) -> Topology | DiscoveryFailure:
        return await Joiner(self._settings, lambda: self.identity(known), self._tls).fetch_from_peers(peers)

    # -- identity and status -----------------------------------------------------------------------------------

    def topology(self) -> Topology:
        """Return the newest topology that this node knows."""
        return self.membership.topology

    def identity(self, topology: Topology | None = None) -> NodeIdentity:
        """Return the identity that this node presents in peer handshakes.

        `topology` defaults to the current topology.
        """
        return _identity_of(
            self._settings, topology or self.topology(), f"{self._engine.incarnation}.{self._process_id}"
        )

    @property
    def is_member(self) -> bool:
        """True if the newest known topology lists this node under its name and node id.

        The node id alone is not enough. The members that added this node may since have been lost, and the recovered
        cluster may have given the id to another node.
        """
        member = self.topology().by_name.get(self._settings.name)
        return not self.is_joining and member is not None and member.node_id == self.node_id

    def not_serving_reason(self) -> str | None:
        """Return a message if this node is not a member or is about to leave its cluster, and None otherwise."""
        topology = self.topology()
        if not self.is_member:
            if self.is_joining:
                return f"this node is not a member of a cluster; {self._joiner.status}"
            return f"this node was removed from its cluster, and may be stopped; {self._joiner.status}"
        if topology.is_ending and self.node_id in topology.leaving:
            return "this node is leaving its cluster"
        return self.other_cluster_reason

    def stay_out(self, reason: str | None) -> None:
        """Refuse clients because another cluster exists, or serve them again if `reason` is None."""
        self.other_cluster_reason = reason
        self._update_serving()

    def check_discovery(self, cluster: str) -> HandshakeRejected | None:
        """Check whether this node can give another node the topology of the cluster with the given id or name.

        Return None if it can, and otherwise the reason for rejecting the request.
        """
        if not self.is_member or not self.membership.is_formed:
            return HandshakeRejected("Not a member: the node at this address does not belong to a cluster itself")
        if cluster not in (self.topology().cluster_id, self._settings.cluster_name):
            return HandshakeRejected.other_cluster(self._settings.cluster_name)
        return None

    # -- topology changes --------------------------------------------------------------------------------------

    def subscribe(self, on_change: Callable[[], None]) -> None:
        """Call `on_change` now, and whenever the topology or `is_serving` may have changed.

        Such changes are rare, so subscribers keep what they derive from them instead of asking for each request.
        """
        self._subscribers.append(on_change)
        on_change()

    def check_peer(self, name: str, zone: str) -> str | None:
        """Return the reason to reject a peer, or None. While the cluster forms, the peer's zone enters the topology."""
        rejection = self.membership.check_peer(name, zone)
        self._notify()
        return rejection

    def keeps_node_id_in(self, topology: Topology) -> bool:
        """Return True if this node can adopt a peer's topology without changing its node id.

        A cluster that is started from copied data directories keeps the original node ids, so a node with an empty data
        directory may have guessed its id wrongly. If the topology lists this node under another id, the node restarts
        under that id, as if it had just joined.
        """
        name = self._settings.name
        if self.topology().is_changed or topology.name_of(self.node_id) == name:
            return True
        if topology.is_changed and name in topology.by_name:
            set_result_once(self.admission, topology)
        return False

    def enter(self, topology: Topology) -> None:
        """Switch to a new topology, and queue it for storage in the data directory."""
        self.membership.enter(topology)
        self._persist(topology)

    def _persist(self, topology: Topology) -> None:
        settings, directory = self._settings, DirectoryState(self._engine.metadata)
        self._commits.change_metadata(directory.assign(settings.name, settings.cluster_name, topology, self.node_id))
        self._update_serving()

    def _update_serving(self) -> None:
        """Recompute whether this node may serve clients.

        If it is not a member, start waiting to be added to the cluster.
        """
        self.is_serving = self.membership.is_formed and self.not_serving_reason() is None
        if not self.is_member and self._admission_task is None:
            self._admission_task = self._tasks.spawn(self._wait_for_admission(), "wait to be admitted")
        self._notify()

    def _notify(self) -> None:
        for on_change in self._subscribers:
            on_change()

    async def _wait_for_admission(self) -> None:
        set_result_once(
            self.admission, await self._joiner.wait_for_admission(None if self.is_joining else self.topology())
        )
