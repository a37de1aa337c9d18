"""Prints the results of the `kvstore cluster` commands, as text or as the JSON that the node sent."""

import sys
from collections.abc import Collection, Iterable

import msgspec

from kvstore.cli.common.admin.membership_progress import describe_change, format_size
from kvstore.cli.common.admin.sites import by_site, print_sites
from kvstore.cli.common.terminal.output import note, print_table, show_fields, wants_json
from kvstore.cluster.rebalancing.outcomes import ChangePlan, ChangeProgress, DataLoss, Transfer

_CANNOT_COMMIT = "Cannot commit this plan"


def show_progress(progress: ChangeProgress, output: str | None) -> None:
    """Print the state of the current or last membership change."""
    if not _print_if_json(progress, output):
        print(describe_change(progress))


def show_staged(plan: ChangePlan, output: str | None) -> None:
    """Print the actions, such as joins and leaves, that are staged for the next membership change.

    The text form omits the details of the plan, because the user may stage more actions.
    """
    if not _print_if_json(plan, output):
        print(f"Staged: {', '.join(plan.steps) or 'nothing'}.")
        print("Run `kvstore cluster plan` to see what would move, and `kvstore cluster commit` to start.")
    for refusal in plan.refusals:
        note(f"{_CANNOT_COMMIT}. {refusal}")


def show_plan(plan: ChangePlan, output: str | None) -> None:
    """Print the full plan of a membership change: the members, the data transfers, the totals and any warnings."""
    if _print_if_json(plan, output):
        return
    if not plan.steps:
        print("Nothing is staged. `kvstore cluster --help` lists the steps that you can stage.")
        return
    print(f"Plan {plan.id}: {', '.join(plan.steps)}\n")
    members = [
        {"member": member.name, "zone": member.zone or None, "role": member.role, "alive": member.is_alive}
        | {"partitions_now": member.before, "partitions_after": member.after}
        for member in plan.members
    ]
    down = {member.name for member in plan.members if not member.is_alive}
    transfers = [
        {
            "from": _describe_source(transfer, down),
            "to": transfer.target or "(removed replica)",
            "partitions": f"{len(transfer.partitions):,}",
            "keys": f"{transfer.keys:,}",
            "bytes": format_size(transfer.bytes),
        }
        for transfer in plan.transfers
    ]
    for rows in (by_site(members) if plan.sites else members, transfers):
        if rows:
            print_table(rows, list(rows[0]))
            print()
    if plan.members:
        amount = f"about {plan.keys:,} ({format_size(plan.bytes)})"
        print(f"Partitions to move: {plan.partitions:,}. Keys and tombstones to copy: {amount}.")
        print(f"Replicas per key: {plan.n_before} now, {plan.n_after} after the change.")
        print(f"Nodes that can fail during the change without failing strong requests: {plan.may_fail or 'none'}.")
    if plan.sites:
        print("\nThe sites after the change:\n")
        print_sites(msgspec.to_builtins(plan))
    for warning in plan.warnings:
        print(f"Warning: {warning}")
    for refusal in plan.refusals:
        print(f"{_CANNOT_COMMIT}. {refusal}")


def _describe_source(transfer: Transfer, down: Collection[str]) -> str:
    """Say where a transfer's data comes from. The partitions of a dead member are copied from their other replicas."""
    if transfer.source in down and transfer.target is not None:
        return f"other replicas ({transfer.source} is down)"
    return transfer.source or "(added replica)"


def show_loss(loss: DataLoss, output: str | None) -> None:
    """Print the members and the data that would be lost by recovering a cluster that has lost its majority."""
    if _print_if_json(loss, output):
        return
    fields = {
        "loss id": loss.id,
        "surviving members": _join(loss.survivors),
        "removed members": _join(loss.forgotten),
        "all replicas lost": _describe_partitions(loss.partitions_lost, loss.partitions),
        "majority lost": _describe_partitions(loss.partitions_behind, loss.partitions),
        "replicas afterwards": loss.n_after,
    }
    for name, value in fields.items():
        print(f"{name:21}{value}")
    print("", *loss.warnings, sep="\n", flush=True)


def _print_if_json(response: msgspec.Struct, output: str | None) -> bool:
    if wants_json(output):
        show_fields(msgspec.to_builtins(response), output)
        sys.stdout.flush()  # A long wait may follow.
    return wants_json(output)


def _describe_partitions(affected: tuple[int, ...], total: int) -> str:
    numbers = f": {_join(affected)}" if 0 < len(affected) < total else ""
    return f"{len(affected)} of {total} partitions{numbers}"


def _join(items: Iterable[object]) -> str:
    return ", ".join(map(str, items))
