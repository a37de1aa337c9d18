"""Inspects a data directory to find out which node it belongs to and which parts of it are corrupt."""

from dataclasses import dataclass
from pathlib import Path

import msgspec

from kvstore.cluster.membership.directory_state import (
    DirectoryStage,
    DirectoryState,
)
from kvstore.cluster.membership.topology import Member, Topology
from kvstore.cluster.recovery.quarantine import QUARANTINE
from kvstore.cluster.replica.hash_trees import LEAVES, HashTrees, digest
from kvstore.storage.keyspace import hash_of
from kvstore.storage.sqlite.checking.findings import CorruptionFinding, StoragePart
from kvstore.storage.sqlite.checking.inspection import STEP_ROWS, Inspection, OnProgress


@dataclass(frozen=True)
class Diagnosis:
    """The result of inspecting one data directory."""

    data_dir: Path
    name: str | None
    """The name of the node, or None if it cannot be read from the data directory."""
    topology: Topology | None
    """The cluster's topology, or None if it cannot be read from the data directory."""
    has_left: bool
    """Whether the node has been removed from its cluster."""
    is_recovering: bool
    """Whether the node was still recovering its keys from other replicas when it stopped."""
    rows: int
    """The number of database rows that were checked."""
    findings: list[CorruptionFinding]

    @property
    def keys(self) -> list[bytes]:
        """Return the keys whose records are known to be corrupt, without duplicates."""
        return list(dict.fromkeys(finding.key for finding in self.findings if finding.key is not None))

    def shared_partitions(self) -> dict[Member, int]:
        """Return the other members that store partitions of this node, with the number of shared partitions."""
        if (topology := self.topology) is None or self.has_left:
            return {}
        own = [node_ids for node_ids in topology.owners if self.name is None or self.name in topology.names(node_ids)]
        shared = {
            member: sum(member.node_id in node_ids for node_ids in own)
            for member in topology.members
            if member.name != self.name
        }
        return {member: count for member, count in shared.items() if count}

    def other_replicas_of(self, key: bytes) -> list[str]:
        names = self.topology.names(self.topology.replicas_of(key)) if self.topology else ()
        return [name for name in names if name != self.name]


def diagnose(data_dir: Path, on_progress: OnProgress) -> Diagnosis:
    """Inspect a data directory without changing it. Errors from `Inspection.run` propagate to the caller."""
    inspection = Inspection(data_dir, on_progress)
    with inspection.run():
        metadata = inspection.metadata
        directory = DirectoryState(metadata)
        findings = inspection.findings
        topology = directory.topology()
        is_recovering = directory.stage is DirectoryStage.RECOVERING
        if quarantined := metadata.get(QUARANTINE):
            description = "the node has quarantined this corrupt record and has not repaired it yet"
            findings += [
                CorruptionFinding(StoragePart.ROW, description, key) for key in msgspec.msgpack.decode(quarantined)
            ]
        if topology and not is_recovering and all(finding.part is StoragePart.RESERVE for finding in findings):
            findings += _find_lost_rows(inspection, topology.partitions, on_progress)
    has_left = topology is not None and directory.is_removed_from(topology)
    return Diagnosis(data_dir, directory.node_name, topology, has_left, is_recovering, inspection.rows, findings)


def _find_lost_rows(inspection: Inspection, partitions: int, on_progress: OnProgress) -> list[CorruptionFinding]:
    """Detect database rows that have disappeared or reverted to an older state.

    Such a row does not fail its own checksum. However, every write also updates a checksum in the hash trees (Merkle
    trees) that anti-entropy repair uses. Comparing all rows with those trees therefore reveals the loss.
    """
    trees = HashTrees(partitions, inspection.leaves)
    for done, (key, ballot, fences) in enumerate(inspection.versions()):
        trees.replace_digest(hash_of(key), digest(key, ballot, fences), 0)
        if done % STEP_ROWS == 0:
            on_progress("row hashes", done, inspection.rows)
    on_progress("row hashes", inspection.rows, inspection.rows)
    differing = sum(trees.sum_of(leaf) != 0 for leaf in range(partitions * LEAVES))
    description = (
        f"rows are missing or out of date (at least {differing:,}): the rows do not match the stored hash trees"
    )
    return [CorruptionFinding(StoragePart.ROW, description)] if differing else []
