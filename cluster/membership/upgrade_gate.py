"""Answers whether all members of the cluster have the latest protocol. Every feature that needs it asks here.

A node learns a member's protocol from handshakes and heartbeats, stores it, and passes it on in its own heartbeats. So
the answer needs no member to be up, and all connected nodes have the same answer within one heartbeat interval.

Reports are ordered by a generation for each member. Whoever sees that a member's protocol has changed raises it, and
the highest generation wins. An odd generation means LATEST_PROTOCOL, and an even one means PREVIOUS_PROTOCOL.
A member's entry is removed when it leaves the cluster.

The gate can close at any time, because a member can be rolled back. A node that is cut off learns that late, so safety
must not depend on all nodes having the same answer. A request that passed the gate before it closed is not sent to the
older process, and gets NoReply(sent=False) (see link/frames.py).
"""

from collections.abc import Callable, Mapping

import msgspec

from kvstore.cluster.membership.topology import Topology
from kvstore.cluster.protocol.versions import LATEST_PROTOCOL, PREVIOUS_PROTOCOL, PREVIOUS_RELEASE

MEMBER_PROTOCOLS = "member_protocols_23"
"""The node metadata key that stores the generations. It names the protocol that an odd generation stands for."""


def generations_of_protocol_22(metadata: Mapping[str, bytes]) -> dict[int, int]:
    """Return the table that 0.7.0 has stored, in which an odd generation means protocol 22. It never changes again."""
    return msgspec.json.decode(metadata.get("member_protocols_22", b"{}"), type=dict[int, int])


def stored_generations(metadata: Mapping[str, bytes]) -> bytes:
    """Return the stored table. After an upgrade, the members that 0.7.0 knew are still taken to run it."""
    return metadata.get(MEMBER_PROTOCOLS) or msgspec.json.encode(dict.fromkeys(generations_of_protocol_22(metadata), 2))


class UpgradeGate:
    def __init__(
        self,
        own_id: int,
        own_protocol: int,
        topology: Callable[[], Topology],
        is_alive: Callable[[int], bool],
        stored: bytes | None,
        store: Callable[[bytes], object],
    ) -> None:
        self._own_id = own_id
        self.own_protocol = own_protocol
        self._topology = topology
        self._is_alive = is_alive
        self._store = store
        self.is_open = False
        """True if all members have LATEST_PROTOCOL."""
        self.protocols: dict[int, int] = {}
        """The last known protocol of each member, by node id."""
        self.generations: dict[int, int] = {}
        """The generation of each entry of `protocols`. It is replaced instead of changed, so messages may share it."""
        self._apply(msgspec.json.decode(stored, type=dict[int, int]) if stored else {})

    def note_protocol(self, node_id: int, protocol: int) -> None:
        """Record the protocol that a member's running process has announced."""
        if self.protocols.get(node_id) != protocol:
            self._update(self.generations | {node_id: _raised(self.generations.get(node_id, 1), protocol)})

    def merge(self, reported: Mapping[int, int]) -> None:
        """Adopt the newer entries in a peer's heartbeat. Hearsay does not upgrade a member that this node reaches."""
        if reported == self.generations:
            return
        merged = dict(self.generations)
        for node_id, generation in reported.items():
            if generation > merged.get(node_id, 0):
                is_older = self.protocols.get(node_id) == PREVIOUS_PROTOCOL and self._is_alive(node_id)
                merged[node_id] = _raised(generation, PREVIOUS_PROTOCOL) if is_older else generation
        self._update(merged)

    def on_new_topology(self) -> None:
        """Follow a change of members. A new member closes an open gate only once it announces an older protocol."""
        assumed = dict.fromkeys(self._topology().by_node_id, 1) if self.is_open else {}
        self._update(assumed | self.generations)

    def refusal(self, feature: str) -> str:
        """Return the message of the error `not-yet-supported`, for a feature that the closed gate holds back."""
        topology = self._topology()
        older = [node_id for node_id in topology.by_node_id if self.protocols.get(node_id) == PREVIOUS_PROTOCOL]
        unknown = [node_id for node_id in topology.by_node_id if node_id not in self.protocols]
        groups = (f"still run {PREVIOUS_RELEASE}", older), ("have not reported their release yet", unknown)
        causes = (f"These members {what}: {', '.join(topology.names(ids))}. " for what, ids in groups if ids)
        return (
            f"Not supported yet: {feature} needs the new release on every member. {''.join(causes)}"
            "Nothing was changed. Finish the upgrade, and try again."
        )

    def _update(self, generations: dict[int, int]) -> None:
        before = self.generations
        self._apply(generations)
        if self.generations != before:
            self._store(msgspec.json.encode(self.generations))

    def _apply(self, generations: dict[int, int]) -> None:
        members = self._topology().by_node_id
        known = generations | {self._own_id: _raised(generations.get(self._own_id, 1), self.own_protocol)}
        self.generations = {node_id: known[node_id] for node_id in sorted(known) if node_id in members}
        self.protocols = {node_id: _protocol_of(generation) for node_id, generation in self.generations.items()}
        self.is_open = all(self.protocols.get(node_id) == LATEST_PROTOCOL for node_id in members)


def _protocol_of(generation: int) -> int:
    return LATEST_PROTOCOL if generation % 2 else PREVIOUS_PROTOCOL


def _raised(generation: int, protocol: int) -> int:
    """Return the first generation from this one on that stands for the protocol. A later one counts as the latest."""
    return generation if _protocol_of(generation) == min(protocol, LATEST_PROTOCOL) else generation + 1
