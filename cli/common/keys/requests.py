"""Sends the requests of the commands that read and write keys."""

from collections.abc import Awaitable, Callable
from typing import Any

import click
from click.core import ParameterSource

from kvstore.api.rules import validation
from kvstore.backends.arguments import normalize_operation, optional, to_idempotency_key, with_bound
from kvstore.backends.store import CallOptions, Store
from kvstore.cli.common.connect import no_response_as_unreachable, with_store
from kvstore.cli.common.errors import CommandFailed, ExitCode
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.keys.options import parse_if_match, resolve_fence
from kvstore.cli.common.keys.results import show_receipt, write_result_fields
from kvstore.cli.common.terminal.output import escape_unprintable, show_fields
from kvstore.errors import KvstoreError
from kvstore.values import AtomicUpdate, Delete, Fence, Get, Put


def to_call_options(options: CliOptions) -> CallOptions:
    """Return the request options that the command line sets. Raises BadRequest for an invalid idempotency key."""
    idempotency_key = optional(to_idempotency_key, "--idempotency-key", options.idempotency_key)
    return CallOptions(options.consistency, options.r, options.w, options.timeout, idempotency_key)


def to_read_options(options: CliOptions, max_staleness: float | None, fence: Fence | None) -> CallOptions:
    """Return the options of a read. A bound on staleness replaces a level or an `r` that the environment sets."""
    if max_staleness is None:
        return to_call_options(options)
    source_of = click.get_current_context().get_parameter_source
    given = {name: True for name in ("consistency", "r") if source_of(name) is ParameterSource.COMMANDLINE}
    validation.reject_with_bound(**given)
    return with_bound(CallOptions(timeout_s=options.timeout), max_staleness, fence=fence)


def run_request[T](
    options: CliOptions, request: Callable[[Store, CallOptions], Awaitable[T]], change: str = "", is_bulk: bool = False
) -> T:
    """Open the selected store, run a request against it, and return the request's result.

    Each node is tried only once, unless a response is lost or the request exceeds a rate limit.

    Args:
        options: The options that select the store and configure the request.
        request: The function that sends the request.
        change: A description of the change, such as "the write of 'a'", for the message that is printed if the command
            is interrupted. It is empty for a read.
        is_bulk: Whether to wait for a rate limit beyond the timeout, for as long as the work makes progress.
    """
    call_options = to_call_options(options)
    try:
        with no_response_as_unreachable():
            return with_store(options, lambda store: request(store, call_options), change, retry=False, is_bulk=is_bulk)
    except KvstoreError as error:
        show_receipt(options, error.receipt)
        raise


def write_and_show(options: CliOptions, operation: Put | Delete) -> None:
    """Send a put or a delete of one key, and print the new version and the replicas that acknowledged it."""
    change = f"the {'deletion' if isinstance(operation, Delete) else 'write'} of {escape_unprintable(operation.key)!r}"
    written = run_request(
        options, lambda store, call_options: store.write(normalize_operation(operation), call_options), change
    )
    show_receipt(options, written.receipt)
    show_fields(write_result_fields(written), options.output)


def run_atomic_update(
    options: CliOptions,
    kind: type[AtomicUpdate],
    *,
    if_match: str | None,
    fence: str | None,
    then_reads: bool = False,
    **fields: Any,
) -> Any:
    """Build an atomic operation of the class `kind` (such as Incr) from `fields`, send it, and return its result.

    If it `then_reads`, the result is the key's new value.
    """
    update = normalize_operation(kind(if_match=parse_if_match(if_match), fence=resolve_fence(options, fence), **fields))
    change = f"the update of {escape_unprintable(update.key)!r}"
    if then_reads:
        steps = [update, Get(update.key)]
        return run_request(options, lambda store, call_options: store.txn([], steps, call_options), change)[1]
    return run_request(options, lambda store, call_options: store.edit(update, call_options), change)


def key_not_found(key: str) -> CommandFailed:
    """Return the error for a command that needs an existing key."""
    return CommandFailed(
        f"Not found: the key {escape_unprintable(key)!r} does not exist (it was never written, was deleted, or has "
        "expired); `kvstore list` shows the existing keys",
        ExitCode.NOT_FOUND,
    )
