"""The `exists` command, which checks whether a key exists."""

from kvstore.backends.arguments import normalize_operation
from kvstore.backends.store import CallOptions, Store
from kvstore.cli.common.errors import ExitCode
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.keys.options import max_staleness_option, read_fence_option, resolve_fence
from kvstore.cli.common.keys.requests import run_request, to_read_options
from kvstore.cli.common.options import file_option, key_command, request_options
from kvstore.cli.common.terminal.output import show_fields
from kvstore.values import Get


@key_command("exists")
@read_fence_option
@max_staleness_option
@file_option
@request_options
def exists_command(options: CliOptions, *, key: str, fence: str | None, max_staleness: float | None) -> ExitCode:
    """Check whether KEY exists, without fetching its value.

    Exits with code 0 if the key exists, and with code 3 if it does not.
    """
    token = resolve_fence(options, fence)
    call_options = to_read_options(options, max_staleness, token)

    async def check(store: Store, _: CallOptions) -> bool:
        if token is None:
            return await store.exists(key, call_options)
        return await store.read(normalize_operation(Get(key, token)), call_options) is not None

    exists = run_request(options, check)
    show_fields({"key": key, "exists": exists}, options.output)
    return ExitCode.DONE if exists else ExitCode.NOT_FOUND
