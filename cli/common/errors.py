"""The exit codes of the `kvstore` program, and the mapping from errors to exit codes and advice.

From the exit code alone, a script can tell whether its write was certainly not applied (5), may have been applied (6),
or failed its condition (4).
"""

from enum import IntEnum

from kvstore import errors
from kvstore.api.failures.connection_problems import connection_problem
from kvstore.tools.errors import ToolFailed, is_invalid_request, is_missing_key, is_token_rejected

TOKEN_ADVICE = "set KVSTORE_TOKEN to a valid token, or pass a token file with --token-file or KVSTORE_TOKEN_FILE"
"""The advice that ends a message about a missing or rejected access token."""


class ExitCode(IntEnum):
    """The exit codes of the `kvstore` program. Scripts depend on these values.

    The docstrings of the members are the table in docs/reference/cli.md#exit-codes.
    """

    DONE = 0
    """The command succeeded."""
    UNEXPECTED = 1
    """An unexpected error occurred, or the result is incomplete. For example, a node could not start or had to exit,
    an import or export skipped files or invalid records, an import found several values for a key, a rollback
    could not restore some keys, you declined a confirmation, or `kvstore verify` reached no verdict. Set
    KVSTORE_DEBUG=1 to see the traceback of an unexpected error.
    """
    USAGE = 2
    """The options or settings are invalid, and nothing was done. From `kvstore import`, it can also mean an invalid
    record, and the records before it have then been written.
    """
    NOT_FOUND = 3
    """The key or other object was not found."""
    CONDITION_FAILED = 4
    """A condition failed: a version did not match, a key already exists, a lock is held or was lost, a membership
    change was rejected or aborted, the source of a copy was replaced, or its target was promoted.
    """
    NOT_APPLIED = 5
    """Nothing was changed, and it is safe to retry. Too few replicas were reachable, a disk or a quota was full, the
    node was overloaded, or the command could not wait for its token's rate limit within its timeout. From
    `kvstore health`, it means that a node is not ready, or with --cluster that some keys have too few replicas.
    """
    UNKNOWN = 6
    """A read timed out, or the outcome of a write is unknown. Repeat a write with the idempotency key in the message.
    Without one, a retry can apply it twice, and a read cannot rule out that it is still on its way.
    """
    NOT_ALLOWED = 7
    """Permission was denied: the access token is missing, is invalid or lacks a permission, or the host name is not
    in the node's --allowed-hosts.
    """
    UNREACHABLE = 8
    """No node was reachable. The usual cause is a wrong --endpoints value, or a certificate problem that the error
    message names.
    """
    VIOLATION = 9
    """A check found a consistency violation, corrupt or missing data, or differing keys. It comes from `verify`,
    `loadtest`, `check`, `put-back`, `backup`, `restore` and `copy`.
    """
    INTERRUPTED = 130
    """The command was interrupted with Ctrl-C. By shell convention, the value is 128 + SIGINT."""
    READER_GONE = 141
    """The program that read the output, such as `head`, has exited. The value is 128 + SIGPIPE."""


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
