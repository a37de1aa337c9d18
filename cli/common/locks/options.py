"""The arguments and options that the `lock` and `elect` commands share, and their parsing."""

import getpass
import math
import os
import re
import socket
import sys

import click

from kvstore.api.parsers.durations import parse_seconds
from kvstore.cli.common.options import (
    DURATION,
    KEY,
    DashArgumentCommand,
    ParsedType,
    combine_options,
    option,
    timed_store_options,
)

TOKEN_LINE_CHARACTERS_MAX = 4096
"""The longest line of standard input that can hold a lock token."""
OWNER_BYTES_MAX = 256
"""The maximum length of an owner name. The store rejects a longer one."""
PERMITS_MAX = 100
"""The maximum number of simultaneous holders of one lock. The store rejects a higher number."""
TOKEN_CHARACTERS_MIN = 20
"""The minimum length of a lock token, because a shorter one could be guessed.

No option name is this long, so a token that starts with a dash cannot be mistaken for an option.
"""
_LOCK_TOKEN = re.compile("[0-9a-f]{48}")
"""The format of a generated lock token, which distinguishes it from an access token."""


def _token_or_fallback(context: click.Context, parameter: click.Parameter, token: str | None) -> str:
    """Return the lock token from the TOKEN argument or, if that is missing, from KVSTORE_TOKEN.

    KVSTORE_TOKEN normally holds an access token, so it is used only if its value looks like a lock token. The variable
    is then removed, so that the lock token is not sent to the nodes as an access token.
    """
    if token is not None:
        return token
    if _LOCK_TOKEN.fullmatch(os.environ.get("KVSTORE_TOKEN", "")):
        return os.environ.pop("KVSTORE_TOKEN")
    raise click.MissingParameter(
        "You can also pass the lock token in KVSTORE_LOCK_TOKEN.", context, parameter, "'TOKEN'"
    )


def _parse_wait(text: str) -> float:
    """Return the value of `--wait` in seconds, which is infinite for "forever". Raises ValueError if it is invalid."""
    if text.lower() in ("forever", "inf"):
        return math.inf
    try:
        return parse_seconds(text)
    except ValueError as error:
        raise ValueError(f"{error}. To wait without a time limit, use `forever`.") from None


name_argument = click.argument("name", type=KEY)
_token_argument = click.argument("token", envvar="KVSTORE_LOCK_TOKEN", required=False, callback=_token_or_fallback)
lease_options = combine_options(
    option("--ttl", type=DURATION, default="10s", help="How long the lease lasts unless it is renewed."),
    option(
        "--wait",
        type=ParsedType("duration", _parse_wait),
        default="0s",
        help="How long to wait for the current holder, such as 30s, 12h or `forever`. Waiting continues through "
        "an outage.",
    ),
)
permits_option = option(
    "--permits",
    type=click.IntRange(1, PERMITS_MAX),
    default=1,
    help="Number of clients that may hold the lock at the same time. All clients must give the same number.",
)
holder_parameters = combine_options(name_argument, _token_argument, timed_store_options)
"""The arguments and options of the commands that renew or release a lease."""


class TokenCommand(DashArgumentCommand):
    """A command that takes a lock token as an argument. Tokens are random text, so they may start with a dash."""

    def is_argument(self, word: str, known_flags: set[str]) -> bool:
        """Return whether a command-line word that starts with a dash is an argument and not an option.

        A word that is long enough to be a lock token, and is not a known option, counts as an argument.
        """
        is_long = word[:1] == "-" and len(word) >= TOKEN_CHARACTERS_MIN
        return (is_long and word.partition("=")[0] not in known_flags) or super().is_argument(word, known_flags)


def default_owner(pid: int) -> str:
    """Return "user@host:pid" as the owner name of a lock, so that other users can see who holds it."""
    try:
        user = getpass.getuser()
    except KeyError, OSError, ImportError:  # A container's user id may have no name, and Windows may lack USERNAME.
        user = str(os.getuid()) if hasattr(os, "getuid") else "unknown"
    suffix = f":{pid}"
    user_and_host = f"{user}@{socket.gethostname()}".encode("utf-8", "replace")[: OWNER_BYTES_MAX - len(suffix)]
    return user_and_host.decode("utf-8", "ignore") + suffix


def read_token(argument: str) -> str:
    """Return the lock token that the TOKEN argument gives. Raises UsageError if the token is empty or unreadable.

    `-` reads a line from stdin, which keeps the token out of the process list and the shell history.
    """
    try:
        token = sys.stdin.readline(TOKEN_LINE_CHARACTERS_MAX + 1) if argument == "-" else argument
    except OSError as error:
        raise click.UsageError(f"Cannot read the lock token from standard input: {error.strerror}") from error
    except UnicodeError:
        raise click.UsageError("Invalid lock token: standard input is not text") from None
    if len(token) > TOKEN_LINE_CHARACTERS_MAX:
        raise click.UsageError(f"Invalid lock token: it is longer than {TOKEN_LINE_CHARACTERS_MAX:,} characters")
    if not (token := token.strip()):
        raise click.UsageError("Missing lock token; use the token that `lock acquire` or `elect campaign` printed")
    return token
