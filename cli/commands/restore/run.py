"""Verifies a chain of backup files and sends their contents to the nodes."""

from collections.abc import Sequence
from pathlib import Path

from kvstore.api.paths import CLUSTER
from kvstore.backends.cluster.bulk_nodes import BulkNodes
from kvstore.backends.cluster.nodes import Nodes
from kvstore.cli.commands.restore.policies import require_no_policy_loss
from kvstore.cli.common import signals
from kvstore.cli.common.backups.encryption_keys import load_encryption_key
from kvstore.cli.common.backups.files import (
    backup_errors_as_failures,
    check_backups,
    require_complete,
    summarize_backup,
)
from kvstore.cli.common.errors import CommandFailed, ExitCode
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.terminal.output import note, show_fields
from kvstore.cli.common.terminal.progress import ProgressDisplay
from kvstore.cluster.model.keys import TOKENS_KEY
from kvstore.cluster.model.snapshot_entries import SnapshotEntry
from kvstore.errors import KvstoreError, OutcomeUnknown
from kvstore.server.auth import tokens
from kvstore.tools.backup.chain import chain_entries, load_chain
from kvstore.tools.backup.snapshot_client import accept_partial, restore
from kvstore.tools.errors import describe_error, without_outcome

REQUESTED_STATUS = (
    "the cluster may have begun the restore, and then rejects requests for data until it is finished; "
    "run the same command again"
)
"""The cluster's state while the restore's first request has had no response."""
UNFINISHED_STATUS = (
    "the cluster may have only a part of the backup, and rejects requests for data until the restore is finished; "
    "run the same command again, or keep the partial data with `kvstore restore --accept-partial`"
)
"""The text that tells the user the cluster's state if a restore is interrupted after it has begun to write."""
EXPIRED_TOKENS_NOTICE = (
    "kvstore: the backup's access tokens were restored as expired, because they may have been revoked or rotated; "
    "see `kvstore token list`, and within six days run `kvstore token extend NAME --expires 90d` for each that should "
    "work with the secret that it had at the backup (a restore with --keep-tokens lets all of them work)"
)
KEPT_TOKENS_NOTICE = (
    "kvstore: restored access tokens are as they were at the backup, so secrets that were rotated or revoked since "
    "then work again, and newer secrets do not; check `kvstore token list`, and rotate or revoke those tokens again "
    "(after a leak, rotate with --grace 0)"
)


def restore_from(
    options: CliOptions,
    files: Sequence[Path],
    key_file: str | None,
    *,
    keep_tokens: bool,
    allow_incomplete: bool,
    accept_loss: bool,
) -> None:
    """Verify the backup files, restore them into the cluster, and print a summary.

    Raises CommandFailed or KvstoreError on failure.
    """
    key = load_encryption_key(key_file, options.credential_files)
    restored_keys = 0
    has_tokens = False
    endpoints = options.endpoints  # Report an invalid address before the slow verification of the files.

    def on_written(entries: Sequence[SnapshotEntry]) -> None:
        nonlocal restored_keys, has_tokens
        has_tokens |= any(entry.key == TOKENS_KEY and tokens.decode(entry.value) for entry in entries)
        signals.state.change_status = UNFINISHED_STATUS
        restored_keys += sum(entry.is_user_value for entry in entries)
        progress.show(f"restore: {restored_keys:,} of {total:,} keys", restored_keys, total)

    async def send() -> list[str]:
        async with BulkNodes(endpoints, options.credentials) as nodes:
            if not accept_loss:
                await require_no_policy_loss(nodes, chain)
            signals.state.change_status = REQUESTED_STATUS
            await restore(nodes, chain, on_written, keep_tokens=keep_tokens)
            signals.state.change_status = "the backup is restored"
            return await _down_members(nodes)

    with backup_errors_as_failures(), ProgressDisplay() as progress:
        chain = load_chain(files, key)
        check_backups(chain, progress)
        if not allow_incomplete:
            require_complete(chain[-1], "Nothing was written.")
        total = chain[0].trailer.keys if len(chain) == 1 else sum(entry.is_user_value for entry in chain_entries(chain))
    try:
        # Use a new progress bar, because a bar that has been full no longer estimates the remaining time.
        with backup_errors_as_failures(), ProgressDisplay() as progress:
            down = signals.run(send())
    except (KvstoreError, CommandFailed) as error:
        if signals.state.change_status == UNFINISHED_STATUS or isinstance(error, OutcomeUnknown):
            raise _interrupted_error(error, signals.state.change_status) from None
        signals.state.change_status = ""  # The error's own message says what happened.
        raise
    if down:
        note(
            f"kvstore: the restored keys lack their replicas on members that are down: {', '.join(down)}; start them, "
            "or, if --members names nodes that no longer exist, run `kvstore cluster replace OLD NEW` for each"
        )
    if not restored_keys:
        note(f"kvstore: {chain[-1].path} has no keys; if it was taken after the data was lost, restore an older backup")
    if has_tokens:
        note(KEPT_TOKENS_NOTICE if keep_tokens else EXPIRED_TOKENS_NOTICE)
    moment = summarize_backup(chain[-1])["moment"]
    paths = [str(backup.path) for backup in chain]
    show_fields({"files": paths, "moment": moment, "keys": restored_keys}, options.output)


async def _down_members(nodes: Nodes) -> list[str]:
    try:
        overview = await nodes.get_json(CLUSTER)
    except KvstoreError:  # The restore has succeeded, and must not be reported as interrupted.
        return []
    return [member["name"] for member in overview["members"] if member["state"] == "down"]


def accept_partial_restore(options: CliOptions) -> None:
    """Make the cluster serve the data that an interrupted restore has written. Raises KvstoreError on failure."""

    async def send() -> bool:
        async with Nodes(options.endpoints, options.credentials) as nodes:
            return await accept_partial(nodes)

    if accepted := signals.run(send()):
        note("kvstore: the cluster now serves the partial data; keys, votes and tokens of the backup may be missing")
        note("kvstore: check `kvstore token list`; without --keep-tokens, a restore adds its tokens as expired")
    else:
        note("kvstore: the cluster has no unfinished restore, so nothing was changed")
    show_fields({"accepted": accepted}, options.output)


def _interrupted_error(error: KvstoreError | CommandFailed, status: str) -> CommandFailed:
    """Return the error for a restore that failed after it may have begun.

    `error` alone would mislead the user: it describes only the last request, and may say that nothing was written.
    """
    if isinstance(error, CommandFailed):
        cause = str(error)
    elif tried := error.fields.get("tried"):
        cause = "; ".join(f"{endpoint}: {reason}" for endpoint, reason in tried.items())
    else:
        cause = f"its last request failed with: {without_outcome(describe_error(error))}"
    return CommandFailed(f"The restore was interrupted ({cause})\nkvstore: {status}", ExitCode.UNKNOWN)
