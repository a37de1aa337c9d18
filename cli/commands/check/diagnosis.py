"""Whose a folder is, and what is damaged in it."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

import msgspec

from kvstore.cluster.membership.topology import Member, Topology, decode_topology
from kvstore.cluster.rebalancing.epoch_metadata import NODE_ID, TOPOLOGY
from kvstore.cluster.recovery.quarantine import QUARANTINE
from kvstore.cluster.recovery.startup_check import RECOVERY
from kvstore.cluster.replica.hash_trees import LEAVES, HashTrees, digest
from kvstore.server.node.cluster_identity import MEMBER
from kvstore.storage.keyspace import hash_of
from kvstore.storage.sqlite.checking.findings import CorruptionFinding, StoragePart
from kvstore.storage.sqlite.checking.inspection import STEP_ROWS, Inspection, OnProgress


@dataclass(frozen=True)
class Diagnosis:
    """Of one folder. Name and topology are None where it does not tell them."""

    folder: Path
    name: str | None
    topology: Topology | None
    has_left: bool
    is_recovering: bool
    rows: int
    findings: list[CorruptionFinding]

    @property
    def keys(self) -> list[bytes]:
        """Those that are known to be damaged."""
        return list(dict.fromkeys(finding.key for finding in self.findings if finding.key is not None))

    def sharers(self) -> dict[Member, int]:
        """The other members that hold partitions of this node, and how many."""
        if (topology := self.topology) is None or self.has_left:
            return {}
        own = [node_ids for node_ids in topology.owners if self.name is None or self.name in topology.names(node_ids)]
        shared = {
            one: sum(one.node_id in node_ids for node_ids in own) for one in topology.members if one.name != self.name
        }
        return {member: count for member, count in shared.items() if count}

    def holders(self, key: bytes) -> list[str]:
        """The other replicas of the key."""
        names = self.topology.names(self.topology.replicas_of(key)) if self.topology else ()
        return [name for name in names if name != self.name]


def diagnose(folder: Path, on_progress: OnProgress) -> Diagnosis:
    """Raises what Inspection.run does."""
    inspection = Inspection(folder, on_progress)
    with inspection.run():
        facts = inspection.metadata
        findings = inspection.findings
        topology = decode_topology(facts[TOPOLOGY]) if TOPOLOGY in facts else None
        is_recovering = bool(facts.get(RECOVERY))
        if noted := facts.get(QUARANTINE):
            what = "the node found the record damaged, and has not learned it anew yet"
            findings += [CorruptionFinding(StoragePart.ROW, what, key) for key in msgspec.msgpack.decode(noted)]
        if topology and not is_recovering and all(one.part is StoragePart.RESERVE for one in findings):
            findings += _lost_rows(inspection, topology.partitions, on_progress)
    name = facts.get(MEMBER, b"").decode() or None
    has_left = topology is not None and NODE_ID in facts and int(facts[NODE_ID]) not in topology.by_node_id
    return Diagnosis(folder, name, topology, has_left, is_recovering, inspection.rows, findings)


def _lost_rows(inspection: Inspection, partitions: int, on_progress: OnProgress) -> list[CorruptionFinding]:
    """A row that is gone, or is back as it once was, fails no checksum; but its sum was written with it."""
    trees = HashTrees(partitions, inspection.leaves)
    for done, (key, ballot, fences) in enumerate(inspection.versions()):
        trees.replace_digest(hash_of(key), digest(key, ballot, fences), 0)
        if done % STEP_ROWS == 0:
            on_progress("sums", done, inspection.rows)
    on_progress("sums", inspection.rows, inspection.rows)
    differing = sum(trees.sum_of(leaf) != 0 for leaf in range(partitions * LEAVES))
    what = f"rows are missing or out of date, at least {differing:,}: they don't add up to the sums written with them"
    return [CorruptionFinding(StoragePart.ROW, what)] if differing else []
