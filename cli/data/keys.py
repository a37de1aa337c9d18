"""`put`, `get`, `delete` and `list`: one key at a time, and which keys there are."""

from __future__ import annotations

import os
import shlex
import stat
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO

import click
from click.core import ParameterSource
from msgspec import UNSET, UnsetType

from kvstore.cli.ending import change, run
from kvstore.cli.errors import CommandFailed, ExitCode
from kvstore.cli.options import (
    DURATION,
    KEY,
    Choices,
    Command,
    Decorated,
    option,
    reading_options,
    with_nodes,
    writing_options,
)
from kvstore.cli.output import RowStream, note, show_fields, visible, write_bytes
from kvstore.client.arguments import checked
from kvstore.client.store import TIMEOUT_S, Terms
from kvstore.client.values import Delete, Fence, Get, Operation, Put, Receipt
from kvstore.errors import KvstoreError, TooLarge
from kvstore.paths import LISTING, value_members
from kvstore.settings import VALUE_BYTES_MAX_MAX

if TYPE_CHECKING:
    from kvstore.client.over_http.connections import NodeAnswer
    from kvstore.client.over_http.nodes import Nodes


def read_limited(source: BinaryIO) -> bytes:
    """All that can be read, but never more than a node may take: raises TooLarge instead of filling the memory."""
    value = source.read(VALUE_BYTES_MAX_MAX + 1)
    if len(value) > VALUE_BYTES_MAX_MAX:
        raise TooLarge(
            f"larger than {VALUE_BYTES_MAX_MAX:,} bytes, which is more than any node takes; "
            "a node takes 1 MiB, if its --value-bytes-max does not say otherwise"
        )
    return value


def value_of(argument: str | None, file: str | None) -> bytes:
    """The bytes to write: those of the file, or of VALUE: `-` is stdin, `@FILE` a file, all else is itself.

    Raises UsageError.
    """
    if argument is None and file is None:
        raise click.UsageError("nothing was written: give a VALUE, or the file that has it with --file")
    if argument is not None and file is not None:
        raise click.UsageError("nothing was written: give a VALUE or --file, not both")
    if argument is None:
        return _read(file or "")
    if argument == "-":
        return _read("-")
    if not argument.startswith("@"):
        return os.fsencode(argument)
    try:
        return _read(argument[1:])
    except click.UsageError as error:
        hint = f"to write the text itself: printf %s {shlex.quote(argument)} | kvstore put KEY -"
        raise click.UsageError(f"{error.message}; {hint}") from error


def _read(path: str) -> bytes:
    named = "standard input" if path == "-" else repr(path)
    try:
        if path != "-":
            with Path(path).open("rb") as file:
                return read_limited(file)
        if sys.stdin.isatty():
            note("kvstore: the value is what you type now; Ctrl-D at the beginning of a line ends it")
        return read_limited(sys.stdin.buffer)
    except OSError as error:
        raise click.UsageError(f"{named} can't be read, so nothing was written: {error.strerror}") from error
    except TooLarge as error:
        raise click.UsageError(f"nothing was written: {named} is {error}") from error


def write_file(path: Path, value: bytes) -> None:
    """Lets the file have this value, or leaves it as it was; a pipe or a device gets it as it comes.

    Raises CommandFailed.
    """
    try:
        before = path.stat() if path.exists() else None
        if before is None or stat.S_ISREG(before.st_mode):
            run(_replace(path.resolve(), value, before))  # a symbolic link stays one
        else:
            path.write_bytes(value)
    except OSError as error:
        raise CommandFailed(f"{str(path)!r} can't be written and is as it was: {error.strerror}") from error


async def _replace(path: Path, value: bytes, before: os.stat_result | None) -> None:
    """It never waits for anything, so that no signal ends it before its time."""
    beside = path.with_name(f".kvstore-{os.getpid()}")
    try:
        with beside.open("wb") as file:
            if before is not None:
                os.fchmod(file.fileno(), stat.S_IMODE(before.st_mode))
            file.write(value)
            file.flush()
            os.fsync(file.fileno())
        beside.replace(path)
    except OSError:
        beside.unlink(missing_ok=True)
        raise


_FENCE_HELP = "no higher fence of that lock was seen here; under `lock run` it is given."
PAGE_KEYS_MAX = 1_000
"""The most that a node puts on one page."""


def file_option(text: str) -> Callable[[Decorated], Decorated]:
    """`--file`, without a variable: KVSTORE_FILE names the file that keeps locks, also under `lock run`."""
    return click.option("--file", metavar="PATH", type=click.Path(dir_okay=False, allow_dash=True), help=text)


def fence_of(fence: str | None, environment: Mapping[str, str]) -> Fence | None:
    """The fence of LOCK=NUMBER, or of a bare number under `lock run`. Raises UsageError.

    `lock run` gives its command the number in KVSTORE_FENCE, where --fence reads it from, and the lock's name in
    KVSTORE_LOCK, so that each write of the command carries the fence without another word.
    """
    if fence is None:
        return None
    lock, equals, number = fence.rpartition("=")
    if not equals:
        lock = environment.get("KVSTORE_LOCK", "")
    if not lock or not number.isascii() or not number.isdigit():
        raise click.UsageError(f"--fence {fence!r} is no fence; write LOCK=NUMBER")
    if not equals and environment.get("KVSTORE_FILE"):
        raise click.UsageError(
            f"the fence in KVSTORE_FENCE is of a lock in the file {environment['KVSTORE_FILE']!r}, and this command "
            "asks nodes: they don't know that lock"
        )
    return Fence(lock, int(number))


def is_meant_for_a_read(consistency: str | None, environment: Mapping[str, str]) -> bool:
    """Whether a fence that stands in the environment goes with a read, which nobody asked to bear one.

    Not with one at a level that bears none, nor with one from nodes under the lock of a file: they do no harm.
    """
    return consistency in (None, "strong") and not environment.get("KVSTORE_FILE")


def _ask(choices: Choices, operation: Operation) -> NodeAnswer:
    """Carries the operation out. The receipt goes to stderr if wished, that of a refusal too."""
    from kvstore.client.over_http.answers import read, receipt_of  # noqa: PLC0415 - see cli/options.py
    from kvstore.client.over_http.requests import request_of  # noqa: PLC0415

    request = request_of(checked(operation), Terms(choices.consistency, choices.r, choices.w))

    async def work(nodes: Nodes) -> NodeAnswer:
        answering = nodes.ask(request, _timeout_s(choices))
        if request.is_read:
            return await answering
        what = "deletion" if isinstance(operation, Delete) else "write"
        return await change(f"the {what} of {visible(operation.key)!r}", answering)

    try:
        answer = with_nodes(choices, work)
        read(answer, lambda answer: answer.headers["KV-Receipt"], is_read=request.is_read)
    except KvstoreError as error:
        _show_receipt(choices, error.receipt)
        if error.code == "not-found":
            told = f"there is no value at {visible(operation.key)!r}: never written, deleted, or expired"
            raise CommandFailed(f"{told}; `kvstore list` shows which keys there are", ExitCode.NOT_FOUND) from error
        raise
    _show_receipt(choices, receipt_of(answer.headers), answer.headers.get("KV-Expires-In"))
    return answer


def _query(choices: Choices, **more: str | None) -> dict[str, str]:
    """The parameters of a request that were chosen."""
    chosen = {"consistency": choices.consistency, "r": choices.r, "w": choices.w, **more}
    return {name: str(choice) for name, choice in chosen.items() if choice is not None}


def _timeout_s(choices: Choices) -> float:
    return TIMEOUT_S if choices.timeout is None else choices.timeout


def _show_receipt(choices: Choices, receipt: Receipt | None, expires_in: str | None = None) -> None:
    if not choices.receipt:
        return
    from kvstore.client.over_http.answers import receipt_text  # noqa: PLC0415 - see cli/options.py

    note("receipt: " + ("none was given" if receipt is None else receipt_text(receipt)))
    if expires_in is not None:
        note(f"expires in: {expires_in} s")


@click.command("put", cls=Command)
@click.argument("key", type=KEY)
@click.argument("value", required=False)
@file_option("Write what is in this file; - is stdin.")
@option("--if-match", metavar="VERSION", help="Write only over this version; * is any.")
@option("--create", is_flag=True, help="Write only where there is no value yet.")
@option("--fence", metavar="LOCK=NUMBER", help=f"Write only if {_FENCE_HELP}")
@option("--ttl", type=DURATION, help="The value expires after this time: 30s, 5m, 7d. For ever if not said.")
@option("--content-type", help="Media type of the value; application/octet-stream if not said.")
@writing_options
@click.pass_obj
def put_command(
    choices: Choices, /, *, key: str, value: str | None, file: str | None, fence: str | None, **how: Any
) -> None:
    """Write VALUE at KEY and show the write's receipt. VALUE may be - for stdin or @FILE.

    -- stands before a VALUE or KEY that looks like an option: kvstore put KEY -- --help
    """
    if_match = how.pop("if_match")
    if if_match is not None and how["create"]:
        raise click.UsageError("--create wants no value there, --if-match wants one: give one of them")
    put = Put(key, value_of(value, file), _version(if_match), fence=fence_of(fence, os.environ), **how)
    show_fields(_ask(choices, put).json(), choices.output)


def _version(if_match: str | None) -> str | UnsetType:
    """With or without the quotes of an ETag."""
    return UNSET if if_match is None else if_match.strip('"')


@click.command("get", cls=Command)
@click.argument("key", type=KEY)
@file_option("Write the value into this file, whole or not at all; - is stdout.")
@option(
    "--fence",
    metavar="LOCK=NUMBER",
    help="From this read on who held that lock before does not write here; under `lock run` it is given.",
)
@reading_options
@click.pass_context
def get_command(context: click.Context, *, key: str, file: str | None, fence: str | None) -> None:
    """Write the value of KEY to stdout, byte for byte. -o json shows it with its version and type."""
    path = None if file in {None, "-", "/dev/stdout"} else Path(str(file))
    choices: Choices = context.obj
    is_given = context.get_parameter_source("fence") is ParameterSource.ENVIRONMENT
    if is_given and not is_meant_for_a_read(choices.consistency, os.environ):
        fence = None
    answer = _ask(choices, Get(key, fence_of(fence, os.environ)))
    if path is not None:
        write_file(path, answer.body)
    if choices.output == "json":
        where = value_members(answer.body) if path is None else {"file": str(path)}
        show_fields({**_described(key, answer), **where}, "json")
    elif path is None:
        write_bytes(answer.body)


def _described(key: str, answer: NodeAnswer) -> dict[str, Any]:
    """What is known of a value."""
    headers = answer.headers
    version, size = headers.get("ETag", "").strip('"'), len(answer.body)
    fields = {"key": key, "version": version, "size": size, "content_type": headers.get("Content-Type")}
    if "Last-Modified" in headers:
        fields["last_modified"] = headers["Last-Modified"]
    if "KV-Expires-In" in headers:
        fields["expires_in"] = float(headers["KV-Expires-In"])
    return fields


@click.command("delete", cls=Command)
@click.argument("key", type=KEY)
@option("--if-match", metavar="VERSION", help="Delete only this version; * is any.")
@option("--fence", metavar="LOCK=NUMBER", help=f"Delete only if {_FENCE_HELP}")
@writing_options
@click.pass_obj
def delete_command(choices: Choices, *, key: str, if_match: str | None, fence: str | None) -> None:
    """Delete KEY and show the write's receipt. Deleting what is not there succeeds."""
    delete = Delete(key, _version(if_match), fence_of(fence, os.environ))
    show_fields(_ask(choices, delete).json(), choices.output)


def _page(answer: NodeAnswer) -> dict[str, Any]:
    """Raises KeyError for what has no keys, and so is no node's."""
    told = answer.json()
    return {"next": told.get("next"), "keys": told["keys"]}


@click.command("list", cls=Command)
@click.argument("prefix", type=KEY, default="")
@option("--limit", type=click.IntRange(min=1), help="Show so many keys at most; all if not said.")
@option("--values", is_flag=True, help="Show the values, too.")
@reading_options
@click.pass_obj
def list_command(choices: Choices, *, prefix: str, limit: int | None, values: bool) -> None:
    """Show the keys that start with PREFIX, in byte order. A listing is no snapshot: each page is read anew."""
    query = _query(choices, prefix=prefix, values="true" if values else None)
    columns = ["key", "version", "size", "content_type", "expires_in", *(["value"] if values else [])]

    async def work(nodes: Nodes) -> None:
        from kvstore.client.over_http.answers import read, receipt_of  # noqa: PLC0415 - see cli/options.py
        from kvstore.client.over_http.nodes import Request  # noqa: PLC0415

        left, after = limit, dict[str, str]()
        with RowStream("keys", columns, choices.output) as rows:
            while left is None or left > 0:
                size = PAGE_KEYS_MAX if left is None else min(left, PAGE_KEYS_MAX)
                request = Request("GET", LISTING, {**query, **after, "limit": str(size)})
                answer = await nodes.ask(request, _timeout_s(choices))
                page = read(answer, _page, is_read=True)
                rows.add(page["keys"])
                _show_receipt(choices, receipt_of(answer.headers))
                if page["next"] is None:
                    return
                left, after = None if left is None else left - len(page["keys"]), {"after": page["next"]}

    with_nodes(choices, work)
