"""The rules that keep one cluster from becoming two, and that recognize two clusters if they have formed all the same.

New data directories remember nothing, so a majority of them would verify each other beside a member that has the data.
Nodes therefore tell each other their ClusterClaim in the peer handshake, even if they then reject each other.

- A new node founds a cluster only after every listed member has given an authenticated answer at its listed address.
- A node that lists only itself has nobody to ask, so its cluster grows only once it has --join (rebalancing/admin.py).
- If a member claims the cluster of the node's own settings, the node waits until a member of it has reported what it
  remembers. If it claims another cluster, the node waits for the operator.
- Two clusters with the same settings have the same id. They differ in the data directories that they know, and their
  members refuse to connect.
- A cluster that has taken no write gives way to one that has, or to one that has changed its members.

The module does no I/O. identity/survey.py collects the claims and acts on the results.
"""

from collections.abc import Collection

import msgspec


class ClusterClaim(msgspec.Struct, frozen=True, array_like=True):
    """What a node says about the cluster that it belongs to."""

    cluster_id: str
    peer: str
    """The HOST:PORT of the node's peer port."""
    is_founded: bool = False
    """True if the node has passed a startup check in this cluster, or is recovering its state from it."""
    has_data: bool = False
    """True if the node stores a write."""
    is_changed: bool = False
    """True if the cluster's membership was ever changed."""
    is_alone: bool = False
    """True if the node has founded the cluster by itself, and has never begun to change its membership."""
    directories: dict[int, int] = {}
    """The CRC-32 of the id of each data directory that the node knows, by node id and including its own.

    It is empty while the data directory is new or the node is recovering.
    """
    cluster_name: str = ""


_decode_informants = msgspec.msgpack.Decoder(dict[str, tuple[str, bool]]).decode
"""Each node has its peer address, and True if it belongs to another cluster. Only release 0.6.0 writes False."""


def share_a_directory(one: ClusterClaim, other: ClusterClaim) -> bool:
    """Return True if both nodes know some member with the same data directory."""
    return not one.directories.items().isdisjoint(other.directories.items())


def are_separate(one: ClusterClaim, other: ClusterClaim) -> bool:
    """Return True if the two nodes belong to two clusters that were founded independently.

    A node knows the majority that has verified it, and any two majorities have a member in common. A member replaces
    its data directory only by recovering from the others, so two nodes of one cluster agree on some directory.
    """
    if not (one.is_founded and other.is_founded):
        return False
    if one.cluster_id != other.cluster_id:
        return True
    has_grown_apart = (one.is_alone and other.is_changed) or (other.is_alone and one.is_changed)
    know_same_member = not one.directories.keys().isdisjoint(other.directories)
    return (has_grown_apart or know_same_member) and not share_a_directory(one, other)


class FoundingCheck:
    """Decides from the claims of other nodes whether this node may found a cluster, or stay in one without data."""

    def __init__(self, written: bytes | None) -> None:
        """Load `other_cluster` from the bytes that pack() returned."""
        informants = _decode_informants(written) if written else {}
        self.other_cluster = {name: peer for name, (peer, is_other) in informants.items() if is_other}
        """The peer addresses of the nodes whose cluster this node can enter only with --join, by name.

        The caller stores them, because a node that has given way would otherwise serve again after a restart.
        """
        self.answers: dict[str, ClusterClaim | str] = {}
        """The latest claim from each listed member's own address, or the reason why none came, by name."""
        self.claims: dict[str, ClusterClaim] = {}
        """The latest claim of each node, by name. The caller removes those of nodes that have gone silent."""
        self._heard_directories: dict[str, dict[int, int]] = {}
        """The data directories that each listed member last claimed to know."""

    def pack(self) -> bytes:
        informants = {name: (peer, True) for name, peer in self.other_cluster.items()}
        return msgspec.msgpack.encode(informants) if informants else b""

    def record(self, own: ClusterClaim, name: str, claim: ClusterClaim, is_listed: bool) -> None:
        """Record the claim of an authenticated node. `is_listed` is True if this node knows it as a member."""
        self.claims[name] = claim
        if is_listed and claim.directories:
            self._heard_directories[name] = claim.directories
        if own.is_founded or not is_listed:
            return
        if claim.is_founded:  # Any caller can delay the founding, but only an answer can allow it.
            self.answers[name] = claim
        if claim.is_founded and (claim.cluster_id != own.cluster_id or own.is_alone):
            self.other_cluster[name] = claim.peer
        else:
            self.other_cluster.pop(name, None)
        if not own.is_alone and any(each.has_data for each in self._own_cluster(own)):
            # The node would not found its cluster but enter it, and one stray member must not keep it out.
            self.other_cluster.clear()

    def with_inherited(self, known: dict[int, int]) -> dict[int, int]:
        """Add the data directories that only other members of this node's cluster know.

        A recovery does not reveal the directory of a member that is down. If all others recovered meanwhile, that
        member would have none in common with them, and would look like a second cluster.
        """
        inherited: dict[int, int] = {}
        for heard in self._heard_directories.values():
            if not heard.items().isdisjoint(known.items()):
                inherited |= heard
        return inherited | known

    def awaited(self, cluster_id: str, listed: Collection[str], replied: Collection[str]) -> dict[str, str]:
        """Return the listed members that keep a new node from founding the cluster `cluster_id`, each with the reason.

        `replied` has the members that have reported in a heartbeat reply what they remember of this node.
        """
        reasons = {}
        for name in sorted(listed):
            answer = self.answers.get(name, "it has not answered yet")
            if isinstance(answer, str):
                reasons[name] = answer
            elif answer.cluster_id != cluster_id:
                reasons[name] = (
                    "it has other settings; compare --cluster-name, --members, --replicas, --partitions and "
                    "--new-cluster"
                )
            elif answer.is_founded and name not in replied:
                reasons[name] = "it says that the cluster exists already, and has not accepted this node yet"
        return reasons

    def separate_nodes(self, own: ClusterClaim) -> list[str]:
        """Return the names of the nodes that belong to a second cluster."""
        return sorted(name for name, claim in self.claims.items() if are_separate(own, claim))

    def refuses(self, own: ClusterClaim, claim: ClusterClaim, listed: Collection[str]) -> bool:
        """Return True if this node must not exchange requests with a node that has the same cluster id.

        While a listed member runs in a second cluster with that id, a node that belongs to neither is refused too. It
        would recover from both, and so merge them.
        """
        if are_separate(own, claim) or (own.is_alone and self.other_cluster):
            return True
        separate_ids = {self.claims[name].cluster_id for name in self.separate_nodes(own) if name in listed}
        return own.cluster_id in separate_ids and not share_a_directory(own, claim)

    def give_way(self, own: ClusterClaim, listed: Collection[str]) -> str | None:
        """Leave a cluster without data for a second cluster, after all listed members have been asked.

        A node that this one does not list counts only if it has the same cluster id, as a member that joined later
        does, or if this one is alone and so lists nobody. A cluster with another name never counts.

        Return the name of a member of the second cluster if this node is a member of that cluster too, and must now
        recover. Otherwise the members of the second cluster enter `other_cluster`.
        """
        # A recovering peer claims no directories, and may have its data from the second cluster.
        if own.has_data or own.is_changed or any(each.has_data and each.directories for each in self._own_cluster(own)):
            return None
        for name in self.separate_nodes(own):
            claim = self.claims[name]
            is_known = name in listed or claim.cluster_id == own.cluster_id or own.is_alone
            is_related = is_known and claim.cluster_name == own.cluster_name
            if is_related and (claim.has_data or claim.is_changed):
                if claim.cluster_id == own.cluster_id and not own.is_alone:
                    return name
                self.other_cluster[name] = claim.peer
        return None

    def _own_cluster(self, own: ClusterClaim) -> list[ClusterClaim]:
        same_id = (claim for claim in self.claims.values() if claim.cluster_id == own.cluster_id)
        return [claim for claim in same_id if claim.is_founded and not are_separate(own, claim)]
