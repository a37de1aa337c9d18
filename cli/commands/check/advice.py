"""What to do about a damaged folder: the gentlest remedy that is sure to work. No step deletes anything."""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from itertools import count
from pathlib import Path
from typing import Literal, NamedTuple

from kvstore.api.addresses import without_user
from kvstore.cli.commands.check.diagnosis import Diagnosis
from kvstore.cli.commands.check.other_replicas import Others
from kvstore.cluster.recovery import quarantine
from kvstore.storage.sqlite.checking.files import STATE_FILE_NAMES
from kvstore.storage.sqlite.checking.findings import StoragePart
from kvstore.storage.sqlite.data_directory import RESERVE_NAME

IN_PLACE_MAX = 100
"""A node settles some damaged keys a second; with more it is quicker to learn all anew."""
WITHOUT_DATA = (StoragePart.SUMS, StoragePart.RESERVE)
SETTLING_S = 10
"""For a node to meet the others, and for one round that fails."""


class Step(NamedTuple):
    """One thing to do, and the line for a shell that does it, if there is one."""

    do: str
    command: str | None = None


class Advice(NamedTuple):
    """A remedy, what it means for the data, and its steps in order."""

    remedy: Literal["none", "start", "relearn", "restore", "relearn-or-restore"]
    outlook: str
    steps: tuple[Step, ...] = ()


def advise(diagnosis: Diagnosis, others: Others) -> Advice:
    """Of any folder, a sound one too."""
    advice = _for_the_database(diagnosis, others)
    if diagnosis.has_left or all(one.part is not StoragePart.RESERVE for one in diagnosis.findings):
        return advice
    move = f"(cd {shlex.quote(str(diagnosis.folder.absolute()))} && mv {RESERVE_NAME} {RESERVE_NAME}.damaged)"
    return advice._replace(steps=(Step("Test the disk, and move the reserve aside:", move), *advice.steps))


def _for_the_database(diagnosis: Diagnosis, others: Others) -> Advice:
    findings = [one for one in diagnosis.findings if one.part not in WITHOUT_DATA]
    topology = diagnosis.topology
    if diagnosis.has_left:
        return Advice("none", "This node has left its cluster, which needs nothing of this folder.")
    if not diagnosis.findings:
        unfinished = "The node was still learning its keys from the others, and goes on with that when it is started."
        return Advice("none", unfinished if diagnosis.is_recovering else "There is nothing to do.")
    if not findings:
        return Advice("start", "Nothing is lost: that holds no data, and the node makes it anew.", (_start(diagnosis),))
    if topology is None:
        outlook = (
            "The folder no longer tells which cluster it belongs to. If other members hold its keys, they give them "
            "back; if it was the only node, or --replicas was 1, only a backup does."
        )
        restore = Step("Only if nobody else holds its keys: restore a backup with `kvstore restore FILE`.")
        return Advice("relearn-or-restore", outlook, (*_relearn(diagnosis, others), restore))
    if topology.n == 1:
        outlook = (
            "No other node holds these keys: restore a backup. What was written since it was made is lost. Without "
            "a backup, copy the folder and try to start the node: it serves what is sound, and no damaged value."
        )
        return Advice("restore", outlook, tuple(_restore(diagnosis, len(topology.members))))
    risk = "Only weak and eventual writes that had reached no other node are lost."
    if len(findings) <= IN_PLACE_MAX and all(one.part is StoragePart.ROW and one.key for one in findings):
        outlook = f"The node mends these records by itself, from the other replicas. {risk}"
        return Advice("start", outlook, tuple(_in_place(diagnosis, others)))
    outlook = f"This database can't be trusted; the node learns all its keys anew from the other replicas. {risk}"
    return Advice("relearn", outlook, tuple(_relearn(diagnosis, others)))


def _in_place(diagnosis: Diagnosis, others: Others) -> Iterator[Step]:
    if absent := _absent(diagnosis, others):
        yield Step(f"See that these members run: {absent}.")
    yield _start(diagnosis)
    sweep_s = 2 * diagnosis.rows / quarantine.ROWS_PER_S  # it reads for about as long as it pauses
    wait_s = SETTLING_S + sweep_s + len(diagnosis.keys) / quarantine.AT_ONCE * quarantine.INTERVAL_S
    wait = f"Give it {wait_s:.0f} seconds to go through its rows, and wait until it is ready with nothing quarantined:"
    yield Step(wait, _command("status", others))
    yield Step("Compare all replicas:", _command("repair", others))


def _relearn(diagnosis: Diagnosis, others: Others) -> Iterator[Step]:
    if absent := _absent(diagnosis, others):
        yield Step(
            f"First see that these run and are ready, with nothing quarantined: {absent}. If one of them has lost its "
            'data too, stop here: see "A node that lost its memory" in docs/operations.md.'
        )
    yield from _set_aside(diagnosis.folder)
    start = _start(diagnosis)
    if diagnosis.topology and diagnosis.topology.is_changed:
        peers = ",".join(member.peer for member in diagnosis.sharers())
        start = Step(f"{start.do} If they name members that have left or moved, write --join {peers} in their place.")
    yield start
    yield Step("Wait until it is ready:", _command("status", others))


def _restore(diagnosis: Diagnosis, members: int) -> Iterator[Step]:
    if members > 1:
        yield Step("Stop all other members, and then start them on empty folders: a backup fills a whole cluster.")
    yield from _set_aside(diagnosis.folder)
    yield _start(diagnosis)
    yield Step("Restore your newest backup, with --endpoints naming this node:", "kvstore restore FILE")


def _absent(diagnosis: Diagnosis, others: Others) -> str:
    if diagnosis.topology is None:
        return "all other members"
    return ", ".join(one.name for one in diagnosis.sharers() if others.state_of(one.name) != "ready")


def _set_aside(folder: Path) -> Iterator[Step]:
    """Inside the folder, which may be a mount point, and keeps its owner so."""
    aside = next(name for number in count(1) if not (folder / (name := f"damaged-{number}")).exists())
    if names := " ".join(name for name in STATE_FILE_NAMES if (folder / name).exists()):
        command = f"(cd {shlex.quote(str(folder.absolute()))} && mkdir {aside} && mv {names} {aside}/)"
        yield Step("Move the damaged files aside, and keep them until nothing is missed:", command)


def _start(diagnosis: Diagnosis) -> Step:
    return Step(f"Start {diagnosis.name or 'the node'} on this folder, with its usual settings.")


def _command(name: str, others: Others) -> str:
    endpoints = ",".join(map(without_user, [member.address for member in others.members.values()] or others.named))
    files = [word for kind, file in others.files.items() for word in (f"--{kind.replace('_', '-')}", file)]
    return shlex.join(["kvstore", name, *(["--endpoints", endpoints] if endpoints else []), *files])
