"""The `txn` command, which runs a transaction that is given in the JSON format of POST /v1/txn."""

import json
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any, assert_never
from urllib.parse import unquote

import click
import msgspec
from msgspec.structs import replace

from kvstore.api.bodies.operation_json import TxnComparison, TxnOperation
from kvstore.api.limits import BATCH_BODY_BYTES_MAX
from kvstore.api.operations import OPERATIONS, spec_of
from kvstore.backends.arguments import normalize_comparison, normalize_operation, ttl_seconds
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.keys.options import fence_option, parse_fence, parse_if_match, parse_ttl, resolve_fence
from kvstore.cli.common.keys.requests import run_request
from kvstore.cli.common.keys.results import entry_fields
from kvstore.cli.common.keys.value_files import read_file
from kvstore.cli.common.options import DashArgumentCommand, atomic_options
from kvstore.cli.common.terminal.output import escape_unprintable, show_rows
from kvstore.errors import KvstoreError
from kvstore.values import Compare, Get, TxnStep

UNCHECKED_BYTES_MAX = 1 << 20
"""JSON up to this size is cheap to parse, whatever it contains."""
_HELP = """Run a transaction on several keys atomically.

The transaction is read as JSON from JSON_FILE or from stdin. For example:

\b
{"compare": [{"key": "order/1", "exists": false}],
 "operations": [{"op": "incr", "key": "stock", "by": -1, "min": 0},
                {"op": "put", "key": "order/1", "value": "Ada"}]}

Each comparison tests a key's `version`, its `value`, or whether it `exists`. Each `op` is %s or %s. If any comparison
or condition fails, nothing is changed and the exit code is 4.
"""


class _TxnDocument(msgspec.Struct, forbid_unknown_fields=True):
    """A transaction's JSON before its comparisons and operations are validated.

    They are validated one by one, so that an error can name the one that is wrong.
    """

    compare: tuple[dict[str, Any], ...] = ()
    operations: tuple[dict[str, Any], ...] = ()


@click.command("txn", cls=DashArgumentCommand, help=_HELP % (", ".join([*OPERATIONS][:-1]), [*OPERATIONS][-1]))
@click.argument("source", metavar="[JSON_FILE]", default="-")
@fence_option
@atomic_options
@click.pass_obj
def txn_command(options: CliOptions, *, source: str, fence: str | None) -> None:
    document = _read_document(source.removeprefix("@"))
    default_fence = resolve_fence(options, fence)
    compare = _parse_each("compare", document.compare, _parse_comparison)
    steps = [
        replace(step, fence=step.fence or default_fence)
        for step in _parse_each("operations", document.operations, _parse_operation)
    ]
    only_reads = all(isinstance(step, Get) for step in steps) and options.idempotency_key is None
    try:
        change = "" if only_reads else "the transaction"
        results = run_request(options, lambda store, call_options: store.txn(compare, steps, call_options), change)
    except KvstoreError as error:
        if "key" in error.fields:
            key = escape_unprintable(error.fields["key"])
            error.detail = f"{error.detail.rstrip('.')}. The transaction failed on the key {key!r}."
        raise
    show_rows(
        "results", [*map(_result_row, steps, results, strict=False)], ["key", "version", "value", "old"], options.output
    )


def _read_document(source: str) -> _TxnDocument:
    """Read and parse the transaction's JSON from a file or stdin. Raises UsageError if the JSON is invalid.

    The text may be UTF-8, with or without a byte order mark, or UTF-16 as PowerShell writes it. A top-level list is
    shorthand for a transaction that has only operations.
    """
    source_name = "standard input" if source == "-" else repr(source)
    try:
        content = read_file(source, BATCH_BODY_BYTES_MAX)
        if len(content) > UNCHECKED_BYTES_MAX:
            _check_size(content, source_name)
        document = json.loads(content, object_pairs_hook=_reject_duplicates)
        return msgspec.convert({"operations": document} if isinstance(document, list) else document, _TxnDocument)
    except (ValueError, RecursionError, msgspec.ValidationError) as error:
        reason = "the text is not valid UTF-8" if isinstance(error, UnicodeError) else error
        reason = "it is nested too deeply" if isinstance(error, RecursionError) else reason
        raise click.UsageError(f"Invalid transaction JSON in {source_name}: {reason}. Nothing was changed.") from None


def _check_size(content: bytes, source_name: str) -> None:
    """Raise UsageError for JSON that a node would refuse as too large, because parsing it could fill the memory."""
    from kvstore.api.parsers.text_files import decode_text  # noqa: PLC0415 - only needed for large input
    from kvstore.server.http.parsing.json_outline import outline_of  # noqa: PLC0415
    from kvstore.server.http.responses.problems import Problem  # noqa: PLC0415

    try:
        outline_of(decode_text(content).encode())
    except Problem as error:
        raise click.UsageError(f"Invalid transaction JSON in {source_name}. {error.detail}") from None


def _reject_duplicates(members: list[tuple[str, Any]]) -> dict[str, Any]:
    """Build a JSON object from its members, and raise ValueError if a member's name is repeated."""
    if duplicates := [name for name, count in Counter(name for name, _ in members).items() if count > 1]:
        raise ValueError(f"the field {duplicates[0]!r} appears twice in one object")
    return dict(members)


def _parse_each(name: str, elements: Sequence[dict[str, Any]], parse: Callable[[dict[str, Any]], Any]) -> list[Any]:
    """Parse each element of the JSON list called `name`. Raises UsageError with the index of an invalid element."""
    parsed = []
    for index, members in enumerate(elements):
        try:
            parsed.append(parse(members))
        except (ValueError, msgspec.ValidationError, KvstoreError) as error:
            raise click.UsageError(f"Invalid {name}[{index}]: {str(error).rstrip('.')}. Nothing was changed.") from None
    return parsed


def _parse_comparison(fields: dict[str, Any]) -> Compare:
    return normalize_comparison(_convert(fields, TxnComparison, Compare))


def _parse_operation(fields: dict[str, Any]) -> Any:
    if (spec := OPERATIONS.get(str(fields.get("op")))) is None:
        raise ValueError(f"op must be one of {', '.join(OPERATIONS)}")
    return normalize_operation(_convert(fields, TxnOperation, spec.step))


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
    if type(ttl := fields.get("ttl")) in (int, float):  # The HTTP API needs a unit, but the command line does not.
        fields = {**fields, "ttl": str(ttl)}
    parsed = msgspec.convert(fields, json_type)
    arguments: dict[str, Any] = {}
    for argument, name in json_names.items():
        try:
            arguments[argument] = _parse_field(name, getattr(parsed, name))
        except (ValueError, msgspec.ValidationError) as error:
            raise ValueError(f"the field {name} is invalid: {error}") from None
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
            return parse_if_match(value)
        case "ttl":
            return parse_ttl(value)
        case "fence":
            return parse_fence(unquote(value), {})
        case _:
            return value


def _result_row(step: TxnStep, result: Any) -> dict[str, Any]:
    """Return the output fields for the result of one operation of the transaction."""
    match kind := spec_of(step).result:
        case "value":
            return {"key": step.key, "version": None} if result is None else entry_fields(result)
        case "old value":
            return {"key": step.key, "old": result and entry_fields(result)}
        case "number":
            return {"key": step.key, "value": result}
        case "expiry":
            return {"key": step.key, "expires_in": ttl_seconds(step)}
        case "version" | "size":
            return {"key": step.key, "version": result.version}
    assert_never(kind)
