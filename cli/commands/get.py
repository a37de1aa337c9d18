"""`put`, `get`, `exists` and `delete`: one key at a time."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource
from msgspec.structs import replace

from kvstore.backends.arguments import normalize_operation
from kvstore.backends.store import TIMEOUT_S, CallOptions, Store
from kvstore.cli.common.connect import with_nodes
from kvstore.cli.common.errors import CommandFailed, ExitCode
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.key_requests import (
    ask,
    described,
    fence_for,
    fence_option,
    heed_only_the_flag,
    if_match_option,
    is_meant_for_a_read,
    no_value,
    receipt_of_write,
    show_receipt,
    terms_of,
    value_options,
    version_of,
)
from kvstore.cli.common.options import (
    KEY,
    DashArgumentCommand,
    Decorated,
    file_option,
    option,
    reading_options,
    request_options,
    writing_options,
)
from kvstore.cli.common.output import escape_unprintable, show_fields, write_bytes
from kvstore.cli.common.value_files import refuse_store, value_of, write_file
from kvstore.errors import KvstoreError
from kvstore.values import Delete, Get, Put, Value


def value_file_option(text: str) -> Callable[[Decorated], Decorated]:
    """`--file` of a value, without a variable: KVSTORE_FILE names a store, also under `lock run`."""
    return click.option("--file", metavar="PATH", type=click.Path(dir_okay=False, allow_dash=True), help=text)


def _write(choices: CliOptions, operation: Put | Delete) -> None:
    what = f"the {'deletion' if isinstance(operation, Delete) else 'write'} of {escape_unprintable(operation.key)!r}"
    written = ask(choices, lambda store, terms: store.write(normalize_operation(operation), terms), what)
    show_receipt(choices, written.receipt)
    show_fields(receipt_of_write(written), choices.output)


@click.command("put", cls=DashArgumentCommand)
@click.argument("key", type=KEY)
@click.argument("value", required=False)
@value_file_option("Write what is in this file; - is stdin.")
@if_match_option
@option("--create", is_flag=True, help="Write only where there is no value yet.")
@fence_option
@value_options
@writing_options
@click.pass_obj
def put_command(
    choices: CliOptions, /, *, key: str, value: str | None, file: str | None, fence: str | None, **how: Any
) -> None:
    """Write VALUE at KEY and show the write's receipt. VALUE may be - for stdin or @FILE.

    -- stands before a VALUE or KEY that looks like an option: kvstore put KEY -- --help
    """
    if_match = how.pop("if_match")
    if if_match is not None and how["create"]:
        raise click.UsageError("--create wants no value there, --if-match wants one: give one of them")
    heed_only_the_flag(choices)
    _write(choices, Put(key, value_of(value, file), version_of(if_match), fence=fence_for(choices, fence), **how))


@click.command("get", cls=DashArgumentCommand)
@click.argument("key", type=KEY)
@value_file_option("Write the value into this file, whole or not at all; - is stdout.")
@option(
    "--fence",
    metavar="LOCK=NUMBER",
    help="From this read on who held that lock before does not write here; under `lock run` it is given.",
)
@option("--at-least", metavar="VERSION", help="Show nothing older, at any level.")
@option("--newer-than", metavar="VERSION", help="Show it only if it is newer; else the exit code is 4.")
@reading_options
@click.pass_context
def get_command(
    context: click.Context,
    *,
    key: str,
    file: str | None,
    fence: str | None,
    at_least: str | None,
    newer_than: str | None,
) -> None:
    """Write the value of KEY to stdout, byte for byte. -o json shows it with its version and type."""
    path = None if file in {None, "-", "/dev/stdout"} else Path(str(file))
    choices: CliOptions = context.obj
    heed_only_the_flag(choices)
    if path is not None:
        refuse_store(path)
    is_given = context.get_parameter_source("fence") is ParameterSource.ENVIRONMENT
    if is_given and not is_meant_for_a_read(choices.consistency, {} if choices.chosen_file() else os.environ):
        fence = None
    least, known = (version.strip('"') if version else None for version in (at_least, newer_than))
    get = Get(key, fence_for(choices, fence))
    terms = replace(terms_of(choices), at_least=least, newer_than=known)
    found, more = (
        _from_nodes(choices, get, terms) if choices.targets_cluster else (_from_store(choices, get, terms), {})
    )
    if found is None:
        raise CommandFailed(
            f"the value at {escape_unprintable(key)!r} is no newer than {known}", ExitCode.CONDITION_FAILED
        )
    show_receipt(choices, found.receipt, found.expires_in)
    if path is not None:
        write_file(path, found.value)
        more["file"] = str(path)
    if choices.output == "json":
        show_fields(described(found, with_value=path is None) | more, "json")
    elif path is None:
        write_bytes(found.value)


def _from_nodes(choices: CliOptions, get: Get, terms: CallOptions) -> tuple[Value | None, dict[str, str]]:
    """The value, None where it is no newer, and what only nodes tell of it. Raises CommandFailed for no value."""
    from kvstore.backends.cluster.encoding import requests, responses  # noqa: PLC0415 - see cli/opening.py

    request = requests.request_of(normalize_operation(get), terms)
    timeout_s = TIMEOUT_S if terms.timeout_s is None else terms.timeout_s
    try:
        answer = with_nodes(choices, lambda nodes: nodes.send(request, timeout_s))
    except KvstoreError as error:
        show_receipt(choices, error.receipt)
        raise no_value(get.key) if error.code == "not-found" else error from None
    found = responses.decode_response(answer, lambda answer: responses.value_of(get.key, answer), is_read=True)
    modified = answer.headers.get("Last-Modified")
    return found, {} if modified is None else {"last_modified": modified}


def _from_store(choices: CliOptions, get: Get, terms: CallOptions) -> Value | None:
    """The same of an engine or a file."""

    async def work(store: Store, plain: CallOptions) -> Value | None:
        found = await store.read(normalize_operation(get), terms)
        if found is None and not (terms.newer_than and await store.exists(get.key, plain)):
            raise no_value(get.key)
        return found

    return ask(choices, work)


@click.command("exists", cls=DashArgumentCommand)
@click.argument("key", type=KEY)
@file_option
@request_options
@click.pass_obj
def exists_command(choices: CliOptions, *, key: str) -> ExitCode:
    """Say whether KEY has a value, without fetching it: exit code 0, else 3."""
    exists = ask(choices, lambda store, terms: store.exists(key, terms))
    show_fields({"key": key, "exists": exists}, choices.output)
    return ExitCode.DONE if exists else ExitCode.NOT_FOUND


@click.command("delete", cls=DashArgumentCommand)
@click.argument("key", type=KEY, required=False)
@click.option("--prefix", type=KEY, metavar="PREFIX", help="Delete all keys that start with this, page by page.")
@click.option("--all", "everything", is_flag=True, help="Let --prefix be empty: every key is meant.")
@if_match_option
@fence_option
@file_option
@writing_options
@click.pass_obj
def delete_command(
    choices: CliOptions,
    *,
    key: str | None,
    prefix: str | None,
    everything: bool,
    if_match: str | None,
    fence: str | None,
) -> None:
    """Delete KEY and show the write's receipt, or all keys with a prefix. Deleting what is not there succeeds."""
    if key is not None and prefix is None and not everything:
        heed_only_the_flag(choices)
        _write(choices, Delete(key, version_of(if_match), fence_for(choices, fence)))
    elif key is not None or prefix is None:
        raise click.UsageError("nothing was deleted: give either a KEY or --prefix")
    elif not prefix and not everything:
        raise click.UsageError("nothing was deleted: --prefix is empty; add --all if every key is meant")
    elif if_match is not None or fence is not None:
        raise click.UsageError(
            "nothing was deleted: --prefix takes no version and no fence; under `lock run`, unset KVSTORE_FENCE for it"
        )
    else:
        from kvstore.cli.commands.list import delete_prefix  # noqa: PLC0415 - the other commands start faster

        delete_prefix(choices, prefix)
