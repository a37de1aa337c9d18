"""The `delete` command, which deletes one key or all keys with a prefix."""

import click

from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.keys.options import fence_option, if_match_option, parse_if_match, resolve_fence
from kvstore.cli.common.keys.requests import run_request, write_and_show
from kvstore.cli.common.keys.results import key_count_progress
from kvstore.cli.common.options import KEY, DashArgumentCommand, file_option, writing_options
from kvstore.cli.common.terminal.output import escape_unprintable, note, show_fields
from kvstore.values import Delete, LowerBound


@click.command("delete", cls=DashArgumentCommand)
@click.argument("key", type=KEY, required=False)
@click.option(
    "--prefix",
    type=KEY,
    metavar="PREFIX",
    help="Delete all keys that start with PREFIX, page by page (not atomically).",
)
@click.option("--all", "everything", is_flag=True, help="Allow an empty --prefix, which deletes every key.")
@if_match_option
@fence_option
@file_option
@writing_options
@click.pass_obj
def delete_command(
    options: CliOptions, key: str | None, prefix: str | None, everything: bool, if_match: str | None, fence: str | None
) -> None:
    """Delete KEY, or all keys with a prefix.

    Deleting a key that does not exist succeeds. A prefix delete shows its progress on stderr, and goes on after a
    timeout or an outage until it has deleted nothing for four more timeouts. If a request has failed halfway, the
    output has `is_lower_bound`, because the count may be too low.
    """
    if key is not None and prefix is None and not everything:
        write_and_show(options, Delete(key, parse_if_match(if_match), resolve_fence(options, fence)))
    elif key is not None or prefix is None:
        raise click.UsageError("Give either KEY or --prefix; --all requires --prefix. Nothing was deleted.")
    elif not prefix and not everything:
        raise click.UsageError("--prefix is empty. Nothing was deleted. To delete every key, add --all.")
    elif if_match is not None or fence is not None:
        raise click.UsageError(
            "--prefix cannot be combined with --if-match or --fence. Nothing was deleted. "
            "Under `kvstore lock run`, unset KVSTORE_FENCE for this command."
        )
    else:
        _delete_prefix(options, prefix)


def _delete_prefix(options: CliOptions, prefix: str) -> None:
    """Delete all keys that start with a prefix, and print how many were deleted."""
    from kvstore.backends import prefixes  # noqa: PLC0415 - deleting a single key starts faster without it

    change = f"the deletion of the keys with the prefix {escape_unprintable(prefix)!r}"
    with key_count_progress("deleted") as on_progress:
        deleted = run_request(
            options,
            lambda store, call_options: prefixes.delete(store, prefix, call_options, on_progress),
            change,
            is_bulk=options.idempotency_key is not None,  # A node then cannot shorten the pages to fit a rate limit.
        )
    fields: dict[str, object] = {"prefix": prefix, "deleted": int(deleted)}
    if isinstance(deleted, LowerBound):
        fields["is_lower_bound"] = True
        note(f"kvstore: the prefix is deleted; it had at least {deleted:,} keys, but a failed request was not counted")
    show_fields(fields, options.output)
