"""Plans, progress and losses as people read them. In JSON each is what the node said."""

from __future__ import annotations

import sys
from collections.abc import Iterable

import msgspec

from kvstore.cli.common.output import note, print_table, show_fields, wants_json
from kvstore.cluster.rebalancing.outcomes import Loss, Plan, Progress

_DOINGS = {
    "admitting": "telling the members",
    "joint": "beginning to write to the new replicas",
    "streaming": "copying",
    "switched": "all is copied; letting the old replicas go",
    "returning": "turning back",
}
"""Of the states of a change that is under way."""


def is_under_way(progress: Progress) -> bool:
    """Whether it tells of a change that has not ended."""
    return progress.state in _DOINGS


def how_far(progress: Progress) -> str:
    """In a few words."""
    doing = _DOINGS.get(progress.state, progress.state)
    if progress.state != "streaming":
        return doing
    partitions = f"{progress.partitions_done:,} of {progress.partitions:,} partitions"
    copied = f"{progress.keys_copied:,} keys, {_size(progress.bytes_copied)}"
    return f"{doing}: {int(progress.share_done * 100)} %, {partitions}, {copied}"


def standing(progress: Progress) -> str:
    """Which change it is, how far, and what it waits for."""
    steps = ", ".join(progress.steps)
    if is_under_way(progress):
        waits = "".join(f"\nwaits for: {reason}" for reason in progress.waits_for)
        return f"A change is under way ({steps}): {how_far(progress)}.{waits}"
    if progress.state == "none":
        return "No change is under way, and none was ever committed."
    return f"The last change ({steps}) is {progress.state}. The cluster is at epoch {progress.epoch}."


def show_progress(progress: Progress, output: str | None) -> None:
    """On stdout."""
    if not _shown_as_json(progress, output):
        print(standing(progress))


def show_staged(plan: Plan, output: str | None) -> None:
    """In short, for more steps may follow."""
    if not _shown_as_json(plan, output):
        print(f"Staged: {', '.join(plan.steps) or 'nothing'}.")
        print("`kvstore cluster plan` shows what would move, `kvstore cluster commit` moves it.")
    for refusal in plan.refusals:
        note(f"can't be committed as it is: {refusal}")


def show_plan(plan: Plan, output: str | None) -> None:
    """All of it."""
    if _shown_as_json(plan, output):
        return
    if not plan.steps:
        print("Nothing is staged. `kvstore cluster --help` names the steps.")
        return
    print(f"Plan {plan.id}: {', '.join(plan.steps)}\n")
    members = [
        {"member": one.name, "zone": one.zone or None, "role": one.role, "alive": one.is_alive}
        | {"partitions_now": one.before, "then": one.after}
        for one in plan.members
    ]
    transfers = [
        {"from": one.source or "(one copy more)", "to": one.target or "(one copy less)"}
        | {"partitions": f"{len(one.partitions):,}", "keys": f"{one.keys:,}", "bytes": _size(one.bytes)}
        for one in plan.transfers
    ]
    for rows in (members, transfers):
        if rows:
            print_table(rows, list(rows[0]))
            print()
    if plan.members:
        copied = f"about {plan.keys:,}, with {_size(plan.bytes)}"
        print(f"Partitions that move: {plan.partitions:,}. Keys to copy: {copied}.")
        print(f"Copies of each key: {plan.n_before} now, {plan.n_after} then.")
        print(f"Nodes that may fail meanwhile, with all strong requests going on: {plan.may_fail or 'none'}.")
    for warning in plan.warnings:
        print(f"warning: {warning}")
    for refusal in plan.refusals:
        print(f"can't be committed as it is: {refusal}")


def show_loss(loss: Loss, output: str | None) -> None:
    """All of it."""
    if _shown_as_json(loss, output):
        return
    fields = {
        "loss": loss.id,
        "go on": _listed(loss.survivors),
        "forgotten": _listed(loss.forgotten),
        "no copy left": _partitions(loss.partitions_lost, loss.partitions),
        "a minority left": _partitions(loss.partitions_behind, loss.partitions),
        "copies then": loss.n_after,
    }
    for name, value in fields.items():
        print(f"{name:17}{value}")
    print("", *loss.warnings, sep="\n", flush=True)


def _shown_as_json(said: msgspec.Struct, output: str | None) -> bool:
    if wants_json(output):
        show_fields(msgspec.to_builtins(said), output)
        sys.stdout.flush()  # a long wait may follow
    return wants_json(output)


def _partitions(some: tuple[int, ...], count: int) -> str:
    which = f": {_listed(some)}" if 0 < len(some) < count else ""
    return f"{len(some)} of {count} partitions{which}"


def _listed(things: Iterable[object]) -> str:
    return ", ".join(map(str, things))


def _size(count: int) -> str:
    from rich.filesize import decimal  # noqa: PLC0415 - only who reads one pays for it

    return decimal(count)
