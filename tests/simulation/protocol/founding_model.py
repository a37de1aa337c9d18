"""A model in which new data directories start beside the members of an existing cluster.

The nodes run the product's FoundingCheck, StartupCheck and RememberedPeers. They exchange claims and heartbeats in a
random order, restart, fall silent and take writes. An old member may answer questions and still reject heartbeats, as
it does behind a stale DNS cache. Each node carries its origin, which the product cannot see: the founding that its
data goes back to. In some scenarios the new nodes run release 0.6.0 until they have founded a second cluster, which
the rules must then keep apart from the first.
"""

from __future__ import annotations

from dataclasses import dataclass
from itertools import count, permutations
from random import Random

from msgspec.structs import replace

from kvstore.cluster.membership.founding import ClusterClaim, FoundingCheck, are_separate
from kvstore.cluster.membership.health import HealthFlag
from kvstore.cluster.membership.remembered_peers import RememberedPeers
from kvstore.cluster.membership.topology import Topology, initial_topology
from kvstore.cluster.model.consistency import majority
from kvstore.cluster.protocol.messages.heartbeats import Heartbeat, HeartbeatReply
from kvstore.cluster.recovery.startup_check import StartupCheck, StateIntegrity

OLD, NEW = "old", "new"
"""The origins: the cluster that exists at the start, and the one that new data directories found."""
STEPS = 150


@dataclass(frozen=True)
class Scenario:
    """The nodes below `old_nodes` form the existing cluster, and those in `new` start on new data directories."""

    old_nodes: int
    new: tuple[int, ...]
    listed: int
    """How many nodes the new ones list as members."""
    silence: float = 0.0
    """The probability per step that an old member falls silent or comes back. It may then be silent from the start."""
    has_grown: bool = False
    """True if the listed nodes have founded the existing cluster, and the others have joined it."""
    is_split: bool = False
    """True if the new nodes do not wait for silent members, as in release 0.6.0."""
    absent: tuple[int, ...] = ()
    """The listed nodes that never start."""


def topology_of(nodes: int) -> Topology:
    return initial_topology("kvstore", {f"n{node_id}": ("host", node_id) for node_id in range(nodes)}, {}, 3, 1)


class ModelNode:
    """A node with the steps of ClusterSurvey and StateLossDetector. Each subclass is a mutant."""

    def __init__(self, node_id: int, topology: Topology, directory: int) -> None:
        self.node_id, self.name = node_id, f"n{node_id}"
        self.topology = topology
        self.directory = directory
        self.origin: str | None = None
        self.has_data = False
        self.is_silent = False
        self.was_told = False
        self.skips_silent = False
        self.commits = 0
        self.boot = 0
        self.peers = RememberedPeers(None)
        self.check = FoundingCheck(None)
        self.start()

    def start(self, loss: str = "") -> None:
        self.boot += 1
        self.check = FoundingCheck(self.check.pack())
        self.silent: set[str] = set()
        self.startup = StartupCheck(
            self.node_id,
            lambda: self.topology,
            incarnation=str(self.directory),
            initial_sequence=self.commits,
            is_copied=False,
        )
        self.startup.hold_reason = lambda: "held" if self.is_held() else None
        if loss:
            self.startup.mark_lost(loss)

    @property
    def listed(self) -> set[str]:
        return self.topology.by_name.keys() - {self.name}

    @property
    def flags(self) -> int:
        flags = {StateIntegrity.UNVERIFIED: HealthFlag.UNVERIFIED, StateIntegrity.LOST: HealthFlag.RECOVERING}
        return flags.get(self.startup.integrity, 0)

    def is_held(self) -> bool:
        if self.check.other_cluster:
            return True
        is_first = self.startup.is_new and not self.startup.has_verified_peer
        return is_first and self.must_wait()

    def must_wait(self) -> bool:
        return bool(self.awaited().keys() - (self.silent if self.skips_silent and not self.was_told else set()))

    def awaited(self) -> dict[str, str]:
        return self.check.awaited(self.topology.cluster_id, self.listed, self.startup.replied_names)

    def claim(self) -> ClusterClaim:
        is_lost = self.flags == HealthFlag.RECOVERING
        is_verified = not self.startup.is_new and not self.check.other_cluster
        known = {node_id: int(each) for node_id, each in self.peers.incarnations().items()}
        known[self.node_id] = self.directory
        return ClusterClaim(
            self.topology.cluster_id,
            self.name,
            is_lost or is_verified,
            self.has_data,
            self.topology.is_changed,
            len(self.topology.members) == 1,
            self.with_inherited(known) if is_verified and not is_lost else {},
        )

    def with_inherited(self, known: dict[int, int]) -> dict[int, int]:
        return self.check.with_inherited(known)

    def hear(self, name: str, claim: ClusterClaim) -> None:
        self.check.record(self.claim(), name, claim, name in self.listed)

    def refuses(self, claim: ClusterClaim) -> bool:
        return self.check.refuses(self.claim(), claim, self.listed)

    def confirms(self, heartbeat: Heartbeat) -> bool:
        return self.startup.may_confirm(heartbeat)

    def give_way(self, own: ClusterClaim) -> None:
        if self.check.give_way(own, self.listed) is not None:
            self.startup.mark_lost("it has given way")

    def settle(self) -> None:
        if self.claim().is_founded:
            self.check.other_cluster.clear()
        if self.startup.evaluate() is StateIntegrity.LOST:
            self.peers.clear()


class SkipsSilentMembers(ModelNode):
    """A mutant that founds a cluster without the members that have not answered."""

    def must_wait(self) -> bool:
        return bool(self.awaited().keys() - self.silent)


class IgnoresItsOwnCluster(ModelNode):
    """A mutant for which any answer is enough, even one that claims the cluster of its own settings."""

    def must_wait(self) -> bool:
        return any(not isinstance(self.check.answers.get(name), ClusterClaim) for name in self.listed)


class WaitsBesideVerifiedPeer(ModelNode):
    """A mutant that waits for every member even after the cluster was founded."""

    def is_held(self) -> bool:
        return bool(self.check.other_cluster) or (self.startup.is_new and self.must_wait())


class ConfirmsWhileItWaits(ModelNode):
    """A mutant that waits itself, but helps another new node to found a cluster."""

    def confirms(self, heartbeat: Heartbeat) -> bool:
        return True


class ConfirmsNobodyWhileItWaits(ModelNode):
    """A mutant that does not confirm a restarted informant either, so that the two wait for each other."""

    def confirms(self, heartbeat: Heartbeat) -> bool:
        return not self.is_held()


class TrustsTheClusterId(ModelNode):
    """A mutant that connects to every node with its cluster id."""

    def refuses(self, claim: ClusterClaim) -> bool:
        return False


class AcceptsEveryNewNode(ModelNode):
    """A mutant that accepts a new node although a second cluster, which would accept it too, is running."""

    def refuses(self, claim: ClusterClaim) -> bool:
        return are_separate(self.claim(), claim)


class KnowsOnlyItself(ModelNode):
    """A mutant that does not say which data directories its peers have."""

    def claim(self) -> ClusterClaim:
        return replace(super().claim(), directories={self.node_id: self.directory})


class InheritsNothing(ModelNode):
    """A mutant that claims only the data directories that it has met itself."""

    def with_inherited(self, known: dict[int, int]) -> dict[int, int]:
        return known


class NeverGivesWay(ModelNode):
    """A mutant that keeps serving an empty cluster beside one with data."""

    def give_way(self, own: ClusterClaim) -> None:
        pass


class GivesWayOnlyToListedNodes(ModelNode):
    """A mutant that keeps serving an empty cluster beside the members that have joined its predecessor."""

    def give_way(self, own: ClusterClaim) -> None:
        if self.listed.intersection(self.check.separate_nodes(own)):
            super().give_way(own)


class GivesWayWithData(ModelNode):
    """A mutant that leaves its cluster although it has taken a write."""

    def give_way(self, own: ClusterClaim) -> None:
        super().give_way(replace(own, has_data=False))


class FoundingModel:
    """Runs one schedule, and raises AssertionError if it breaks a rule."""

    def __init__(self, seed: int, scenario: Scenario, node_type: type[ModelNode] = ModelNode) -> None:
        self.random = Random(seed)
        self.scenario = scenario
        directories = count(1)
        old = topology_of(scenario.old_nodes)
        if scenario.has_grown:
            old = replace(old, cluster_id=topology_of(scenario.listed).cluster_id, epoch=2, placement=old.owners)
        old_nodes = [node_type(node_id, old, next(directories)) for node_id in range(scenario.old_nodes)]
        for node, peer in permutations(old_nodes, 2):
            node.peers.note_full_member(peer.node_id, str(peer.directory), 0, 1)
        for node in old_nodes:
            node.origin, node.has_data, node.commits = OLD, True, 1
            node.is_silent = bool(scenario.silence) and self.random.random() < 0.5
            node.start()
            node.startup.integrity = StateIntegrity.INTACT
        self.old = [node for node in old_nodes if node.node_id not in scenario.new]
        self.new = [node_type(node_id, topology_of(scenario.listed), next(directories)) for node_id in scenario.new]
        for node in self.new:
            node.skips_silent = scenario.is_split
        self.nodes = [*self.old, *self.new]
        self.is_dns_stale = self.random.random() < 0.5

    def run(self) -> None:
        for _ in range(STEPS):
            self._step()
        self.is_dns_stale = False
        for node in self.nodes:
            node.is_silent = False
        for _ in range(4):
            for node in self.nodes:
                self._ask_members(node)
            for node, peer in permutations(self.nodes, 2):
                self._send_heartbeat(node, peer)
        self._check_end()

    def crash_while_founding(self) -> None:
        """Crash all nodes as soon as one has founded the cluster, and restart all but one of the others."""
        while not any(node.origin for node in self.nodes):
            self._step()
        self.new.remove(next(node for node in self.new if not node.origin))
        self.nodes = self.new
        for node in self.nodes:
            node.start()
        self.run()

    def replace_all_but_one(self) -> None:
        """Let the old members recover one after another while the last is down, and then bring that one back."""
        *running, absent = self.old
        for index, lost in enumerate(running):
            running[index] = node = type(lost)(lost.node_id, lost.topology, lost.directory + 100)
            node.origin, node.commits = OLD, 1
            node.start("it is new")
            for peer in running:
                if peer is not node:
                    self._exchange_claims(node, peer)
                    node.peers.note_full_member(peer.node_id, str(peer.directory), 0, 1)
            node.startup.mark_recovered()
            for one, other in permutations(running, 2):
                self._send_heartbeat(one, other)
        for node in running:
            self._send_heartbeat(absent, node)

    def _step(self) -> None:
        node, peer = self.random.sample(self.nodes, 2)
        draw = self.random.random()
        if self.old and self.random.random() < self.scenario.silence:
            self.random.choice(self.old).is_silent ^= True
        elif node.is_silent:
            return
        elif draw < 0.2:
            self._ask_members(node)
        elif draw < 0.27:
            node.start(node.startup.reason)
        elif draw < 0.3:
            self._write(node)
        else:
            self._send_heartbeat(node, peer)

    def _write(self, node: ModelNode) -> None:
        voters = [each for each in self.nodes if each.origin == node.origin and not each.flags]
        if node in voters and len(voters) >= majority(len(node.topology.members)):
            for voter in voters:
                voter.has_data = True

    def _exchange_claims(self, node: ModelNode, peer: ModelNode) -> None:
        for listener, speaker in ((peer, node), (node, peer)):
            listener.hear(speaker.name, speaker.claim())
            listener.was_told |= speaker.origin == OLD and speaker.name in listener.listed
            self._settle(listener)

    def _ask_members(self, node: ModelNode) -> None:
        answering = {peer.name: peer for peer in self.nodes if peer.name in node.listed and not peer.is_silent}
        for name, peer in answering.items():
            node.check.answers[name] = peer.claim()
            self._exchange_claims(node, peer)
        node.silent = node.listed - answering.keys()
        node.check.answers |= dict.fromkeys(node.silent, "it is silent")
        node.give_way(node.claim())
        self._settle(node)

    def _send_heartbeat(self, node: ModelNode, peer: ModelNode) -> None:
        is_stale = self.is_dns_stale and (node in self.old) != (peer in self.old)
        if peer.is_silent or is_stale or node.topology.cluster_id != peer.topology.cluster_id:
            return
        if peer.name not in node.listed:
            return
        self._exchange_claims(node, peer)
        if node.refuses(peer.claim()) or peer.refuses(node.claim()):
            assert node.origin != peer.origin or node.flags or peer.flags, "two members of one cluster were kept apart"
            return
        assert node.flags or peer.flags or node.origin == peer.origin, "two clusters have exchanged data"
        if node.name not in peer.listed and peer.startup.is_new:
            peer.topology = node.topology
            peer.startup.mark_lost("it has adopted the topology of its old cluster")
        heartbeat = Heartbeat(0, node.commits, node.flags)
        remembered = peer.peers.state_before(node.node_id, node.boot)
        if not node.flags:
            peer.peers.note_full_member(node.node_id, str(node.directory), node.boot, node.commits)
        elif node.flags == HealthFlag.UNVERIFIED:
            peer.peers.note_query(node.node_id, str(node.directory), node.boot)
        is_confirmed = peer.confirms(heartbeat)
        reply = HeartbeatReply(0, peer.commits, peer.flags, remembered, is_remembered_on_disk=is_confirmed)
        if is_confirmed and peer.was_told and peer.flags == HealthFlag.UNVERIFIED:
            assert (
                any(each.origin for each in self.new)
                or node.origin
                or peer.origin
                or node.flags == HealthFlag.RECOVERING
            ), "a node that knows of a cluster has helped to found another"
        node.startup.record_reply(peer.node_id, reply)
        self._settle(node)

    def _settle(self, node: ModelNode) -> None:
        node.settle()
        assert not (node.has_data and node.check.other_cluster), "a node with data has stopped"
        assert not (node.has_data and node.flags == HealthFlag.RECOVERING), "a node with data recovers from others"
        if node.origin is None and not node.flags:
            is_founder = not any(each.origin == NEW for each in self.new)
            assert not (is_founder and node.was_told), "a node has founded a cluster although it knew of one"
            lists_old_node = any(each.name in node.listed for each in self.old)
            assert self.scenario.is_split or not lists_old_node, "a second cluster was founded"
            assert not self.scenario.absent, "a cluster was founded without a listed member"
            node.origin, node.commits = NEW, 1

    def _check_end(self) -> None:
        serving = [node for node in self.new if not node.flags]
        if not self.old:
            assert self.scenario.absent or len(serving) == len(self.new), "a new cluster did not start"
        elif any(node.has_data for node in self.new):
            sides = [[node for node in side if node.check.separate_nodes(node.claim())] for side in (self.old, serving)]
            assert all(sides), "one of two clusters does not report the other"
            self._check_replacement(self.new[-1])
        else:
            assert not serving, "an empty cluster serves beside one with data"
            if self.scenario.listed == self.scenario.old_nodes:
                assert all(node.flags == HealthFlag.RECOVERING for node in self.new), "a member does not recover"

    def _check_replacement(self, lost: ModelNode) -> None:
        """Give one node a new data directory while two clusters run."""
        claim = type(lost)(lost.node_id, lost.topology, 0).claim()
        peers = [node for node in self.nodes if node is not lost and node.topology == lost.topology and not node.flags]
        origins = {node.origin for node in peers if not node.refuses(claim)}
        assert len(origins) < 2, "a new node can recover from two clusters"


SCENARIOS = {
    "a new cluster": Scenario(0, (0, 1, 2), 3),
    "two of three start": Scenario(0, (0, 2), 3, absent=(1,)),
    "a new cluster of five": Scenario(0, (0, 1, 2, 3, 4), 5),
    "from one to three": Scenario(1, (1, 2), 3),
    "from one to three, with silence": Scenario(1, (1, 2), 3, silence=0.05),
    "from three to seven, with silence": Scenario(3, (3, 4, 5, 6), 7, silence=0.05),
    "two of three are lost": Scenario(3, (1, 2), 3),
    "two of three are lost, with silence": Scenario(3, (1, 2), 3, silence=0.05),
    "three of five are lost, with silence": Scenario(5, (0, 2, 4), 5, silence=0.05),
    "0.6.0 has split one node from two": Scenario(1, (1, 2), 3, silence=0.05, is_split=True),
    "0.6.0 has split three nodes": Scenario(3, (1, 2), 3, silence=0.05, is_split=True),
    "0.6.0 has split five nodes": Scenario(5, (0, 2, 4), 5, silence=0.05, is_split=True),
    "all founders are lost": Scenario(5, (0, 1, 2), 3, silence=0.05, has_grown=True),
    "the first node is lost": Scenario(3, (0,), 1, silence=0.05, has_grown=True),
}
