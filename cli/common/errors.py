"""Exit codes, and which of them an error becomes.

A script that calls `kvstore` learns from the code alone whether its write surely did not happen (5), may have
happened (6), or lost against its condition (4).
"""

from __future__ import annotations

from enum import IntEnum

from kvstore import errors
from kvstore.api.connection_problems import connection_problem

TOKEN_ADVICE = "give a valid token in KVSTORE_TOKEN, or its file with --token-file or KVSTORE_TOKEN_FILE"


class ExitCode(IntEnum):
    """What the program's exit says."""

    DONE = 0
    UNEXPECTED = 1
    USAGE = 2
    NOT_FOUND = 3
    CONDITION_FAILED = 4
    NOT_APPLIED = 5
    """Too few replicas, or no room: surely not applied."""
    UNKNOWN = 6
    """May be applied, now or later; or a read for which too few nodes answered in time."""
    NOT_ALLOWED = 7
    UNREACHABLE = 8
    VIOLATION = 9
    INTERRUPTED = 130
    """128 + SIGINT, as shells have it."""
    READER_GONE = 141
    """128 + SIGPIPE: whoever read stdout has gone, as `head` does; other tools die of the signal itself."""


class CommandFailed(Exception):
    """A command ends with this message and exit code."""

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
    (errors.ConditionFailed, ExitCode.CONDITION_FAILED),
    (errors.LockHeld, ExitCode.CONDITION_FAILED),
    (errors.LockLost, ExitCode.CONDITION_FAILED),
    (errors.OutcomeUnknown, ExitCode.UNKNOWN),
    (errors.ReadFailed, ExitCode.UNKNOWN),
)
"""Of the errors that applications are told (kvstore/errors.py); each stands for those below it in the tree."""


def exit_code_of(error: errors.KvstoreError) -> ExitCode:
    """The exit code that an error of the client becomes."""
    if error.code == "not-found" and not _is_unknown_path(error):
        return ExitCode.NOT_FOUND
    if isinstance(error, errors.BadRequest) and error.code == f"status-{error.status}":  # no node's: it would say why
        return ExitCode.UNREACHABLE
    if isinstance(error, errors.ReadFailed) and error.status == 500:  # nothing is unknown of a read
        return ExitCode.UNEXPECTED
    return next((code for kind, code in EXIT_CODE_BY_ERROR if isinstance(error, kind)), ExitCode.UNEXPECTED)


def _is_unknown_path(error: errors.KvstoreError) -> bool:
    """Return whether a node responded 404 because it does not serve the path, and not because a key is missing."""
    return "is_unknown_path" in error.fields


def advice_for(error: errors.KvstoreError) -> str:
    """What to do about it on the command line; empty where the error says all."""
    if isinstance(error, errors.NotAllowed) and error.status not in (403, None):  # without one it is an engine's
        return TOKEN_ADVICE
    if _is_unknown_path(error):
        return "nothing was done: the node runs an older version than this command; upgrade all nodes"
    if exit_code_of(error) is ExitCode.UNREACHABLE and connection_problem(error) is None:
        return "name others with --endpoints, or start some on this machine: kvstore dev"
    return ""


def describe_error(error: errors.KvstoreError) -> str:
    """What a person is told of it: with status and code, where a node said it."""
    return error.detail if error.status is None else f"{error.detail} ({error.status} {error.code})"
