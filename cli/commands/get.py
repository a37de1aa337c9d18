"""The `get` command, which reads the value of one key."""

from pathlib import Path

from msgspec.structs import replace

from kvstore.backends.arguments import normalize_operation
from kvstore.backends.store import TIMEOUT_S, CallOptions, Store
from kvstore.cli.common.connect import with_nodes
from kvstore.cli.common.errors import CommandFailed, ExitCode
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.keys.options import max_staleness_option, read_fence_option, resolve_fence, value_file_option
from kvstore.cli.common.keys.requests import key_not_found, run_request, to_read_options
from kvstore.cli.common.keys.results import entry_fields, show_receipt
from kvstore.cli.common.keys.value_files import refuse_to_overwrite_store, write_file
from kvstore.cli.common.options import key_command, option, reading_options
from kvstore.cli.common.terminal.output import escape_unprintable, show_fields, write_bytes
from kvstore.errors import KvstoreError
from kvstore.values import Get, Value


@key_command("get")
@value_file_option("Save the value to this file, which is replaced atomically. - means stdout.")
@read_fence_option
@option("--at-least", metavar="VERSION", help="Never return a value older than this version, at any consistency level.")
@option("--newer-than", metavar="VERSION", help="Exit with code 4 unless the value is newer than this version.")
@max_staleness_option
@reading_options
def get_command(
    options: CliOptions,
    /,
    key: str,
    *,
    file: str | None,
    fence: str | None,
    at_least: str | None,
    newer_than: str | None,
    max_staleness: float | None,
) -> None:
    """Print the value of KEY.

    The value goes to stdout byte for byte, with no newline added. Use -o json to see its version and content type too.
    Exits with code 3 if the key does not exist.
    """
    path = None if file in {None, "-", "/dev/stdout", "/dev/fd/1"} else Path(str(file))
    if path is not None:
        refuse_to_overwrite_store(path)
    known_version = _unquote_version(newer_than)
    token = resolve_fence(options, fence)
    get = Get(key, token)
    call_options = to_read_options(options, max_staleness, token)
    call_options = replace(call_options, at_least=_unquote_version(at_least), newer_than=known_version)
    if options.targets_cluster:
        found = _read_from_cluster(options, get, call_options)
    else:
        found = _read_from_store(options, get, call_options)
    if found is None:
        raise CommandFailed(
            f"Not modified: the value of {escape_unprintable(key)!r} is no newer than version {known_version}",
            ExitCode.CONDITION_FAILED,
        )
    show_receipt(options, found.receipt, found.expires_in)
    if path is not None:
        write_file(path, found.value)
    if options.output == "json":
        file_field = {} if path is None else {"file": str(path)}
        show_fields(entry_fields(found, with_value=path is None) | file_field, "json")
    elif path is None:
        write_bytes(found.value)


def _unquote_version(version: str | None) -> str | None:
    """Remove the ETag quotes from a version, and return None for a missing or empty one."""
    return version.strip('"') if version else None


def _read_from_cluster(options: CliOptions, get: Get, call_options: CallOptions) -> Value | None:
    """Read a key from a cluster. Return None if the value is not newer than `--newer-than`.

    Raises CommandFailed if the key does not exist.
    """
    from kvstore.backends.cluster.encoding import requests, responses  # noqa: PLC0415 - the HTTP client is slow to import

    request = requests.request_of(normalize_operation(get), call_options)
    timeout_s = TIMEOUT_S if call_options.timeout_s is None else call_options.timeout_s
    try:
        response = with_nodes(options, lambda nodes: nodes.send(request, timeout_s))
    except KvstoreError as error:
        show_receipt(options, error.receipt)
        raise key_not_found(get.key) if error.code == "not-found" else error from None
    return responses.decode_response(response, lambda response: responses.value_of(get.key, response), is_read=True)


def _read_from_store(options: CliOptions, get: Get, call_options: CallOptions) -> Value | None:
    """Read a key from an engine or a file. Return None if the value is not newer than `--newer-than`.

    Raises CommandFailed if the key does not exist.
    """

    async def read(store: Store, unconditional: CallOptions) -> Value | None:
        found = await store.read(normalize_operation(get), call_options)
        if found is None and not (call_options.newer_than and await store.exists(get.key, unconditional)):
            raise key_not_found(get.key)
        return found

    return run_request(options, read)
