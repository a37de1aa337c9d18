"""The exit codes of the `kvstore` program, and the mapping from errors to exit codes and advice.

From the exit code alone, a script can tell whether its write was certainly not applied (5), may have been applied (6),
or failed its condition (4).
"""

from __future__ import annotations

from enum import IntEnum

from kvstore import errors
from kvstore.api.failures.connection_problems import connection_problem
from kvstore.tools.errors import ToolFailed, is_invalid_request, is_missing_key, is_token_rejected

TOKEN_ADVICE = "set KVSTORE_TOKEN to a valid token, or pass a token file with --token-file or KVSTORE_TOKEN_FILE"
"""The advice that ends a message about a missing or rejected access token."""


class ExitCode(IntEnum):
    """The exit codes of the `kvstore` program. Scripts depend on these values."""

    DONE = 0
    UNEXPECTED = 1
    USAGE = 2
    NOT_FOUND = 3
    CONDITION_FAILED = 4
    NOT_APPLIED = 5
    """The request was certainly not applied, for example because too few replicas were reachable or a disk was full."""
    UNKNOWN = 6
    """The outcome of a write is unknown, or too few nodes responded to a read in time."""
    NOT_ALLOWED = 7
    UNREACHABLE = 8
    VIOLATION = 9
    INTERRUPTED = 130
    """The command was interrupted with Ctrl-C. By shell convention, the value is 128 + SIGINT."""
    READER_GONE = 141
    """The process that read stdout has exited, as `head` does. The value is 128 + SIGPIPE, as for a tool killed by
    SIGPIPE.
    """


class CommandFailed(ToolFailed):
    """An error that ends a command. The program prints the message on stderr and exits with the given code."""

    def __init__(self, message: str, code: ExitCode = ExitCode.UNEXPECTED) -> None:
        super().__init__(message)
        self.code = code


def not_on_windows(command: str) -> CommandFailed:
    """Return the error for a command that needs Linux or macOS."""
    return CommandFailed(
        f"`kvstore {command}` needs Linux or macOS. On Windows, run it in WSL or in a container", ExitCode.USAGE
    )


EXIT_CODE_BY_ERROR: tuple[tuple[type[errors.KvstoreError], ExitCode], ...] = (
    (errors.NoNodeReachable, ExitCode.UNREACHABLE),
    (errors.BadRequest, ExitCode.USAGE),
    (errors.NotAllowed, ExitCode.NOT_ALLOWED),
    (errors.Unavailable, ExitCode.NOT_APPLIED),
    (errors.QuotaExceeded, ExitCode.NOT_APPLIED),
    (errors.ConditionFailed, ExitCode.CONDITION_FAILED),
    (errors.LockHeld, ExitCode.CONDITION_FAILED),
    (errors.LockLost, ExitCode.CONDITION_FAILED),
    (errors.OutcomeUnknown, ExitCode.UNKNOWN),
    (errors.ReadFailed, ExitCode.UNKNOWN),
)
"""The exit code for each error class of the client, including its subclasses. The first matching entry applies."""


def exit_code_of(error: errors.KvstoreError) -> ExitCode:
    if is_missing_key(error):
        return ExitCode.NOT_FOUND
    if isinstance(error, errors.BadRequest) and not is_invalid_request(error):
        return ExitCode.UNREACHABLE
    if isinstance(error, errors.ReadFailed) and error.status == 500:  # A node failed, but no write is in doubt.
        return ExitCode.UNEXPECTED
    return next((code for kind, code in EXIT_CODE_BY_ERROR if isinstance(error, kind)), ExitCode.UNEXPECTED)


def error_code_of(error: BaseException | None) -> str:
    """Return the `code` of a store's error for JSON output, or "" for any other error."""
    if not isinstance(error, errors.KvstoreError):
        return ""
    # A node also responds with `not-found` to a route that it lacks, which a script would take for a missing key.
    return errors.Unsupported.code if "is_unknown_path" in error.fields else error.code


def advice_for(error: errors.KvstoreError) -> str:
    """Return what a command-line user can do about an error, or "" if the error's own message is enough."""
    if is_token_rejected(error):
        return TOKEN_ADVICE
    if "is_unknown_path" in error.fields and "base_path" not in error.fields:
        return "nothing was changed, because the node runs an older version than this command; upgrade all nodes"
    if exit_code_of(error) is ExitCode.UNREACHABLE and connection_problem(error) is None:
        return "pass other nodes to --endpoints, or start a local cluster with: kvstore dev"
    return ""
