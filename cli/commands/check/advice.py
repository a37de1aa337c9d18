"""Chooses the least disruptive remedy that is certain to fix a corrupt data directory.

The remedy is only printed, and none of its steps deletes anything.
"""

import shlex
from collections.abc import Iterator
from itertools import count
from pathlib import Path
from typing import Literal, NamedTuple

from kvstore.api.parsers.addresses import without_user
from kvstore.cli.commands.check.diagnosis import Diagnosis
from kvstore.cli.commands.check.other_replicas import OtherReplicas
from kvstore.cluster.monitors.disk import RESUME_FACTOR, reserve_for
from kvstore.cluster.recovery import quarantine, scrubber
from kvstore.storage.disk_usage import mebibytes
from kvstore.storage.sqlite.checking.findings import StoragePart
from kvstore.storage.sqlite.data_directory import RESERVE_NAME, STATE_FILE_NAMES, DataDirectory

IN_PLACE_REPAIRS_MAX = 100
"""The most corrupt keys for which `kvstore check` advises letting the node repair them one by one.

A node repairs only a few keys per second, so with more it is quicker to fetch all keys from the other replicas.
"""
PARTS_WITHOUT_DATA = (StoragePart.SUMS, StoragePart.RESERVE)
"""The parts of a data directory that hold no user data, and that a node can rebuild on its own."""
STARTUP_ALLOWANCE_S = 10
"""The extra time that `kvstore check` adds to its estimate of how long a node needs to repair corrupt keys.

It covers connecting to the peers and one failed repair attempt.
"""


class RemedyStep(NamedTuple):
    """One instruction for the operator, with the shell command that carries it out, if there is one."""

    instruction: str
    command: str | None = None


class Advice(NamedTuple):
    """The remedy for a data directory, an explanation of what it means for the data, and its steps in order."""

    remedy: Literal["none", "start", "relearn", "restore", "relearn-or-restore"]
    outlook: str
    steps: tuple[RemedyStep, ...] = ()


def advise(diagnosis: Diagnosis, others: OtherReplicas) -> Advice:
    """Return how to fix a checked data directory. If the directory is intact, the remedy is "none"."""
    advice = _advise_on_database(diagnosis, others)
    if diagnosis.has_left or all(finding.part is not StoragePart.RESERVE for finding in diagnosis.findings):
        return advice
    move = f"(cd {shlex.quote(str(diagnosis.data_dir.absolute()))} && mv {RESERVE_NAME} {RESERVE_NAME}.damaged)"
    first_step = RemedyStep("Test the disk, and move the disk space reserve file out of the way:", move)
    return advice._replace(steps=(first_step, *advice.steps))


def _advise_on_database(diagnosis: Diagnosis, others: OtherReplicas) -> Advice:
    findings = [finding for finding in diagnosis.findings if finding.part not in PARTS_WITHOUT_DATA]
    topology = diagnosis.topology
    if diagnosis.has_left:
        return Advice("none", "This node has left its cluster, and the cluster does not need this data directory.")
    if not diagnosis.findings:
        unfinished = "The node was still recovering its keys from other replicas. It continues when you start it."
        return Advice("none", unfinished if diagnosis.is_recovering else "There is nothing to do.")
    if not findings:
        outlook = "No data is lost. The corrupt part holds no keys, and the node rebuilds it."
        return Advice("start", outlook, (_start_step(diagnosis),))
    if topology is None:
        outlook = (
            "The data directory no longer shows which cluster it belongs to. If other members store its keys, the node "
            "can recover the keys from them. If it was the only node, or --replicas was 1, you need a backup."
        )
        restore = RemedyStep("Only if no other node stores the keys, restore a backup with `kvstore restore FILE`.")
        return Advice("relearn-or-restore", outlook, (*_full_recovery_steps(diagnosis, others), restore))
    if topology.n == 1:
        outlook = (
            "No other node stores these keys, so you need to restore a backup. Writes made after the backup are lost. "
            "If you have no backup, copy the data directory and try to start the node. It never returns a corrupt "
            "value, and if writes are missing, it says how to accept their loss."
        )
        return Advice("restore", outlook, tuple(_restore_steps(diagnosis, len(topology.members))))
    risk = "The only data lost is weak and eventual writes that had not reached another node."
    if len(findings) <= IN_PLACE_REPAIRS_MAX and all(
        finding.part is StoragePart.ROW and finding.key for finding in findings
    ):
        outlook = f"The node repairs these records automatically from the other replicas. {risk}"
        return Advice("start", outlook, tuple(_in_place_repair_steps(diagnosis, others)))
    outlook = f"This database cannot be trusted, so the node must recover all its keys from the other replicas. {risk}"
    return Advice("relearn", outlook, tuple(_full_recovery_steps(diagnosis, others)))


def _in_place_repair_steps(diagnosis: Diagnosis, others: OtherReplicas) -> Iterator[RemedyStep]:
    """Yield the operator's instructions for keeping a node's database and letting the node repair its corrupt keys."""
    if unavailable := _unavailable_members(diagnosis, others):
        yield RemedyStep(f"Make sure that these members are running: {unavailable}.")
    yield _start_step(diagnosis)
    scan_s = 2 * diagnosis.rows / scrubber.ROWS_PER_S  # The scan spends about as long reading as pausing.
    wait_s = STARTUP_ALLOWANCE_S + scan_s + len(diagnosis.keys) / quarantine.CONCURRENT_KEYS * quarantine.INTERVAL_S
    yield RemedyStep(
        f"Give the node {wait_s:.0f} seconds to scan its rows. Then wait until it is ready with nothing quarantined:",
        _command_line("status", others),
    )
    yield RemedyStep("Compare and repair all replicas:", _command_line("repair", others))


def _full_recovery_steps(diagnosis: Diagnosis, others: OtherReplicas) -> Iterator[RemedyStep]:
    """Yield the operator's instructions for starting a node with an empty database, which it refills from its peers."""
    if unavailable := _unavailable_members(diagnosis, others):
        yield RemedyStep(
            f"First make sure that these members are running and ready, with nothing quarantined: {unavailable}. If "
            "one of them has lost its data too, stop here and read "
            "docs/guides/troubleshooting.md#startup-or-recovery-does-not-finish."
        )
    yield from _move_files_steps(diagnosis.data_dir)
    start = _start_step(diagnosis)
    if diagnosis.topology and diagnosis.topology.is_changed:
        peers = ",".join(member.peer for member in diagnosis.shared_partitions())
        start = RemedyStep(
            f"{start.instruction} If the settings list members that have left or moved, use --join {peers} instead."
        )
    yield start
    yield RemedyStep("Wait until the node is ready:", _command_line("status", others))


def _restore_steps(diagnosis: Diagnosis, member_count: int) -> Iterator[RemedyStep]:
    """Yield the operator's instructions for restoring a backup, for a cluster with only one replica of each key."""
    if member_count > 1:
        yield RemedyStep(
            "Stop all other members and restart them with empty data directories, because a backup is restored into "
            "the whole cluster."
        )
    yield from _move_files_steps(diagnosis.data_dir)
    yield _start_step(diagnosis)
    yield RemedyStep("Restore your latest backup, with --endpoints set to this node:", "kvstore restore FILE")


def _unavailable_members(diagnosis: Diagnosis, others: OtherReplicas) -> str:
    """Return, as text, the members that a corrupt node must recover its data from but that are unavailable.

    The text is empty if there are none.
    """
    if diagnosis.topology is None:
        return "all other members"
    return ", ".join(
        member.name for member in diagnosis.shared_partitions() if not others.can_recover_from(member.name)
    )


def _move_files_steps(data_dir: Path) -> Iterator[RemedyStep]:
    """Yield the operator's instruction to move a node's database files, if any exist, into a new subdirectory.

    The data directory itself is not renamed, because it may be a mount point and must keep its owner.
    """
    target = next(name for number in count(1) if not (data_dir / (name := f"damaged-{number}")).exists())
    if names := " ".join(name for name in STATE_FILE_NAMES if (data_dir / name).exists()):
        command = f"(cd {shlex.quote(str(data_dir.absolute()))} && mkdir {target} && mv {names} {target}/)"
        yield RemedyStep(
            "Move the corrupt files away, and keep them until you are sure that no data is missing:", command
        )
    directory = DataDirectory(data_dir)
    usage = directory.disk_usage()
    free_bytes, total_bytes = directory.free_bytes()
    needed_bytes = usage.database_bytes + RESUME_FACTOR * reserve_for(total_bytes)
    if names and free_bytes < needed_bytes:
        paths = shlex.join(map(str, [data_dir.absolute() / target, *sorted(usage.set_aside)]))
        yield RemedyStep(
            f"Make room: the disk has {mebibytes(free_bytes)} free, and the new database needs about "
            f"{mebibytes(needed_bytes)}. The corrupt files take "
            f"{mebibytes(usage.database_bytes + usage.set_aside_bytes)}, so move them to a directory on another disk "
            f"with `mv {paths} DIRECTORY`, or enlarge this disk."
        )


def _start_step(diagnosis: Diagnosis) -> RemedyStep:
    return RemedyStep(f"Start {diagnosis.name or 'the node'} on this data directory, with its usual settings.")


def _command_line(command: str, others: OtherReplicas) -> str:
    """Return a shell line that runs a kvstore command against this cluster, with the user's credential files."""
    addresses = [status.address for status in others.members.values()] or others.endpoints
    endpoints = ",".join(map(without_user, addresses))
    flags = [word for name, file in others.credential_files.items() for word in (f"--{name.replace('_', '-')}", file)]
    return shlex.join(["kvstore", command, *(["--endpoints", endpoints] if endpoints else []), *flags])
