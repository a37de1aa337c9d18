"""Checks a chain of backups, and sends it to the nodes."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from kvstore.backends.cluster.nodes import Nodes
from kvstore.cli.common import signals
from kvstore.cli.common.backup_files import checking, described, failures_told
from kvstore.cli.common.errors import CommandFailed, ExitCode, describe_error
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.output import note, show_fields
from kvstore.cli.common.progress import ProgressDisplay
from kvstore.cluster.model.snapshot_entries import SnapshotEntry
from kvstore.errors import KvstoreError
from kvstore.tools.backup.chain import chain_entries, load_chain
from kvstore.tools.backup.snapshot_client import accept_partial, restore

UNFINISHED = (
    "the cluster may have only a part of the backup, and refuses requests for data until the restore is finished: "
    "run the same command again, or keep the partial data with `kvstore restore --accept-partial`"
)


def restore_from(choices: CliOptions, files: Sequence[Path]) -> None:
    """Raises CommandFailed, KvstoreError."""
    # a wrong address is told before the long check
    keys = 0
    endpoints = choices.endpoints

    def on_written(entries: Sequence[SnapshotEntry]) -> None:
        nonlocal keys
        signals.set_change_status(UNFINISHED)
        keys += sum(entry.is_user_value for entry in entries)
        progress.show(f"restore: {keys:,} of {total:,} keys", keys, total)

    async def send() -> None:
        async with Nodes(endpoints, choices.credentials) as nodes:
            await restore(nodes, chain, on_written)

    with failures_told(), ProgressDisplay() as progress:
        chain = load_chain(files)
        for backup in chain:
            backup.check(checking(progress, backup.path))
        total = chain[0].trailer.keys if len(chain) == 1 else sum(entry.is_user_value for entry in chain_entries(chain))
    try:
        with failures_told(), ProgressDisplay() as progress:  # a bar that was full once tells no time that is left
            signals.run(send())
    except (KvstoreError, CommandFailed) as error:
        if signals.change_status():
            raise _broken_off(error) from None
        raise
    signals.set_change_status("the backup is restored")
    if not keys:
        note(f"kvstore: {chain[-1].path} has no keys; if it was made after they were lost, restore an older one")
    moment = described(chain[-1])["moment"]
    show_fields({"files": [str(one.path) for one in chain], "moment": moment, "keys": keys}, choices.output)


def accept_partial_restore(choices: CliOptions) -> None:
    """Make the cluster serve what an interrupted restore has written. Raises KvstoreError."""

    async def send() -> bool:
        async with Nodes(choices.endpoints, choices.credentials) as nodes:
            return await accept_partial(nodes)

    if accepted := signals.run(send()):
        note("kvstore: the cluster now serves the partial data; keys, votes and tokens of the backup may be missing")
    else:
        note("kvstore: no restore is unfinished, so nothing was changed")
    show_fields({"accepted": accepted}, choices.output)


def _broken_off(error: KvstoreError | CommandFailed) -> CommandFailed:
    """The error itself is of the last request alone, and may say that nothing was applied."""
    if isinstance(error, CommandFailed):
        why = str(error)
    elif tried := error.fields.get("tried"):
        why = "; ".join(f"{endpoint}: {reason}" for endpoint, reason in tried.items())
    else:
        why = f"of its last request: {describe_error(error)}"
    return CommandFailed(f"the restore broke off ({why})\nkvstore: {UNFINISHED}", ExitCode.UNKNOWN)
