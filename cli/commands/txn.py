"""`txn`: a transaction, written as the JSON that POST /v1/txn takes."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any, get_args
from urllib.parse import unquote

import click
import msgspec
from msgspec.structs import replace

from kvstore.api.limits import BATCH_BODY_BYTES_MAX
from kvstore.api.operation_json import TxnComparison, TxnOperation
from kvstore.backends.arguments import normalize_comparison, normalize_operation
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.key_requests import ask, described, fence_for, fence_of, fence_option, lifetime_of, version_of
from kvstore.cli.common.options import DashArgumentCommand, atomic_options
from kvstore.cli.common.output import escape_unprintable, show_rows
from kvstore.cli.common.value_files import read_file
from kvstore.errors import KvstoreError
from kvstore.values import Compare, Get, GetSet, Incr, Touch, TxnStep

_KINDS = {kind.__name__.lower(): kind for kind in get_args(TxnStep)}


class _Document(msgspec.Struct, forbid_unknown_fields=True):
    """A transaction whose elements are not validated yet, so that an error can name the element that is wrong."""

    compare: tuple[dict[str, Any], ...] = ()
    operations: tuple[dict[str, Any], ...] = ()


@click.command("txn", cls=DashArgumentCommand)
@click.argument("source", metavar="[JSON_FILE]", default="-")
@fence_option
@atomic_options
@click.pass_obj
def txn_command(choices: CliOptions, *, source: str, fence: str | None) -> None:
    """Compare, read and change several keys, all or nothing, as JSON_FILE or stdin says.

    \b
    {"compare": [{"key": "order/1", "exists": false}],
     "operations": [{"op": "incr", "key": "stock", "by": -1, "min": 0},
                    {"op": "put", "key": "order/1", "value": "Ada"}]}

    A comparison has a version, exists or a value; op is get, put, delete, incr, append, touch or getset. Where one
    does not hold, nothing is changed and the exit code is 4.
    """
    said = _document(source.removeprefix("@"))
    given = fence_for(choices, fence)
    compare = _each("compare", said.compare, _comparison)
    steps = [replace(step, fence=step.fence or given) for step in _each("operations", said.operations, _step)]
    only_reads = all(isinstance(step, Get) for step in steps) and choices.idempotency_key is None
    try:
        changes = "" if only_reads else "the transaction"
        results = ask(choices, lambda store, terms: store.txn(compare, steps, terms), changes)
    except KvstoreError as error:
        if "key" in error.fields:
            error.detail = f"at {escape_unprintable(error.fields['key'])!r}: {error.detail}"
        raise
    show_rows("results", [*map(_row, steps, results)], ["key", "version", "value", "old"], choices.output)


def _document(source: str) -> _Document:
    """In UTF-8, with a byte order mark or without, or in UTF-16 as PowerShell saves it. A list is one of operations."""
    try:
        said = json.loads(read_file(source, BATCH_BODY_BYTES_MAX), object_pairs_hook=_unambiguous)
        return msgspec.convert({"operations": said} if isinstance(said, list) else said, _Document)
    except (ValueError, RecursionError, msgspec.ValidationError) as fault:
        named = "standard input" if source == "-" else repr(source)
        why = "save it as UTF-8" if isinstance(fault, UnicodeError) else fault
        raise click.UsageError(f"nothing was done: {named} is not the JSON of a transaction: {why}") from None


def _unambiguous(members: list[tuple[str, Any]]) -> dict[str, Any]:
    if twice := [name for name, count in Counter(name for name, _ in members).items() if count > 1]:
        raise ValueError(f"{twice[0]!r} stands twice in one object")
    return dict(members)


def _each(name: str, written: Sequence[dict[str, Any]], read: Callable[[dict[str, Any]], Any]) -> list[Any]:
    made = []
    for place, members in enumerate(written):
        try:
            made.append(read(members))
        except (ValueError, msgspec.ValidationError, KvstoreError) as fault:
            raise click.UsageError(f"nothing was done: {name}[{place}]: {fault}") from None
    return made


def _comparison(fields: dict[str, Any]) -> Compare:
    return normalize_comparison(_convert(fields, TxnComparison, Compare))


def _step(fields: dict[str, Any]) -> Any:
    if (kind := _KINDS.get(str(fields.get("op")))) is None:
        raise ValueError(f"op must be one of {', '.join(_KINDS)}")
    return normalize_operation(_convert(fields, TxnOperation, kind))


def _convert(fields: dict[str, Any], json_type: type[msgspec.Struct], api_type: type[msgspec.Struct]) -> Any:
    """Validate a JSON object as `json_type`, and return it as `api_type`. Raises ValueError or ValidationError."""
    allowed = api_type.__struct_fields__
    json_names: dict[str, str] = {}
    for name in fields:
        if name == "op" and json_type is TxnOperation:
            continue
        argument = "value" if name == "value_base64" else name
        if argument in json_names or argument not in allowed:
            raise ValueError(f"{name!r} is not allowed here; give each of these at most once: {', '.join(allowed)}")
        json_names[argument] = name
    parsed = msgspec.convert(fields, json_type)
    arguments: dict[str, Any] = {}
    for argument, name in json_names.items():
        try:
            arguments[argument] = _parse_field(name, getattr(parsed, name))
        except (ValueError, msgspec.ValidationError) as error:
            raise ValueError(f"{name}: {error}") from None
    try:
        return api_type(**arguments)
    except TypeError as missing:
        raise ValueError(str(missing)) from None


def _parse_field(name: str, value: Any) -> object:
    """Convert a JSON field to the type that the Python API takes."""
    match name:
        case "value_base64":
            return msgspec.convert(value, bytes)
        case "version" | "if_match" if value is not None:
            return version_of(value)
        case "ttl":
            return lifetime_of(value)
        case "fence":
            return fence_of(unquote(value), {})
    return value


def _row(step: TxnStep, result: Any) -> dict[str, Any]:
    match step:
        case Get():
            return {"key": step.key, "version": None} if result is None else described(result)
        case GetSet():
            return {"key": step.key, "old": result and described(result)}
        case Incr():
            return {"key": step.key, "value": result}
        case Touch():
            return {"key": step.key, "expires_in": step.ttl}
    return {"key": step.key, "version": result.version}
