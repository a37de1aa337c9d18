"""`kvstore lock run`: holds a lock while a command runs, and ends the command when the lock is lost.

The lease is renewed in the background. When no renewal has come through and less of the lease is left than the grace,
the command is asked to end, so that it is gone, killed if need be, before anybody else may hold the lock. Should the
lock be taken from us all the same, the fence stops what the command still writes.

The commands of locks and elections share who holds, which token, and how a refusal reads; that stands here, too.
"""

from __future__ import annotations

import asyncio
import getpass
import logging
import math
import os
import re
import signal
import socket
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from kvstore.api.durations import parse_duration
from kvstore.backends.credentials import VARIABLES
from kvstore.cli.common.child_process import CannotStart, CommandProcess, refuse_what_is_missing, take_signals
from kvstore.cli.common.connect import create_store
from kvstore.cli.common.errors import CommandFailed, ExitCode
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.options import (
    DURATION,
    KEY,
    DashArgumentCommand,
    ParsedType,
    combine_options,
    env_variable_for,
    option,
    store_options,
)
from kvstore.cli.common.output import escape_unprintable, note
from kvstore.errors import KvstoreError, LockHeld, LockLost, NotAllowed

if TYPE_CHECKING:
    from kvstore.client.locks import AsyncLock

OWNER_BYTES_MAX = 256
"""More is refused by who keeps the lock."""
PERMITS_MAX = 100
TOKEN_CHARACTERS_MIN = 20
"""A shorter one could be guessed; no option is as long."""
_LOCK_TOKEN = re.compile("[0-9a-f]{48}")


def _lock_token(context: click.Context, parameter: click.Parameter, given: str | None) -> str:
    """Where none is given, a lock's may stand in KVSTORE_TOKEN. Nodes are then not shown it as an access token."""
    if given is not None:
        return given
    if _LOCK_TOKEN.fullmatch(os.environ.get("KVSTORE_TOKEN", "")):
        return os.environ.pop("KVSTORE_TOKEN")
    raise click.MissingParameter(
        "The lock's token may also stand in KVSTORE_LOCK_TOKEN.", context, parameter, "'TOKEN'"
    )


def _wait_seconds(text: str) -> float:
    """Parse the value of --wait. Raises ValueError."""
    if text.lower() in ("forever", "inf"):
        return math.inf
    try:
        return parse_duration(text)
    except ValueError as error:
        raise ValueError(f"{error}, or `forever` to wait without limit") from None


name_argument = click.argument("name", type=KEY)
token_argument = click.argument("token", envvar="KVSTORE_LOCK_TOKEN", required=False, callback=_lock_token)
lease_options = combine_options(
    [
        option("--ttl", type=DURATION, default="10s", help="The lease: it lasts so long unrenewed."),
        option(
            "--wait",
            type=ParsedType("duration", _wait_seconds),
            default="0s",
            help="How long to wait while others hold it: 30s, 12h, or `forever`. The wait goes on through an outage.",
        ),
    ]
)
permits_option = option(
    "--permits",
    type=click.IntRange(1, PERMITS_MAX),
    default=1,
    help="How many may hold it at once; all who ask must say the same.",
)


class TokenCommand(DashArgumentCommand):
    """A command that takes a token, which may begin with a dash: whoever drew it had no options in mind."""

    def is_argument(self, word: str, known: set[str]) -> bool:
        """As ever, and a long unknown option is the token."""
        is_long = word[:1] == "-" and len(word) >= TOKEN_CHARACTERS_MIN
        return (is_long and word.partition("=")[0] not in known) or super().is_argument(word, known)


def default_owner(pid: int) -> str:
    """user@host:pid, for people who wonder who holds a lock."""
    try:
        user = getpass.getuser()
    except (KeyError, OSError, ImportError):  # a container's user id without a name, or Windows without USERNAME
        user = str(os.getuid()) if hasattr(os, "getuid") else "unknown"
    tail = f":{pid}"
    named = f"{user}@{socket.gethostname()}".encode("utf-8", "replace")[: OWNER_BYTES_MAX - len(tail)]
    return named.decode("utf-8", "ignore") + tail


def token_of(argument: str) -> str:
    """The token itself: `-` is a line of stdin, so that it stands neither in the process list nor in a history."""
    try:
        token = sys.stdin.readline().strip() if argument == "-" else argument
    except OSError as error:
        raise click.UsageError(f"the token can't be read from standard input: {error.strerror}") from error
    if not token:
        raise click.UsageError("no token was given; `lock acquire` and `elect campaign` show it")
    return token


def held(name: str, what: str, error: LockHeld, waited_s: float) -> CommandFailed:
    """The end of a command that did not get the lock: by whom it is held, and what to do."""
    by = f"held by {escape_unprintable(error.holder)}" if error.holder else "held by others"
    when = ""
    if error.retry_after is not None:
        when = f"; unless that lease is renewed, it may be free in {error.retry_after:.0f} s"
    hint = f"after waiting for {waited_s:g} s" if waited_s else "--wait 30s stands in line"
    return CommandFailed(f"{what} {escape_unprintable(name)!r} is {by}{when} ({hint})", ExitCode.CONDITION_FAILED)


GRACE_S = 2.0
"""From SIGTERM to SIGKILL, for a command whose lock is being lost."""
GRACE_SHARE = 1 / 3
"""Of the lease, at most: a short one must leave time to renew it."""

_OWN_OPTIONS = ("--ttl", "--wait", "--owner", "--permits")


@click.command("run", cls=DashArgumentCommand)
@name_argument
@click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED)
@lease_options
@option("--owner", help="Who holds it, for others to see. [default: user@host:pid of this process]")
@permits_option
@store_options
@click.pass_obj
def run_command(choices: CliOptions, /, *, command: tuple[str, ...], owner: str | None, **lease: Any) -> int:
    """Hold the lock NAME while COMMAND runs: kvstore lock run NAME -- COMMAND...

    The lock is renewed meanwhile, and released at the end. The command finds its fence in KVSTORE_FENCE (not with
    --permits, where several hold it rightly) and the lock's name in KVSTORE_LOCK: `kvstore get`, `put` and `delete`
    under it carry the fence by themselves. Signals are passed on. Where the lock can't be renewed in time the command
    gets SIGTERM 2 s before the lease ends, or a third of a short lease, and SIGKILL when it does. Exit code: the
    command's, 128 + the signal that ended it, 127 or 126 if it can't be started; 4 when the lock is held by others, or
    lost; 7 when the token may not take it, or renew it any more.
    """
    who = default_owner(os.getpid()) if owner is None else owner
    logging.getLogger("kvstore.client").setLevel(logging.ERROR)  # what it would warn of is told here
    run = LockRun(choices, command, who, **lease)
    try:
        refuse_what_is_missing(command[0])
        return asyncio.run(run.to_its_end())
    except CannotStart as error:
        note(f"kvstore: {error}")
        return error.exit_code
    except asyncio.CancelledError:
        return 128 + (run.interrupted_by or signal.SIGINT)


class LockRun:
    """One run, from the wish for the lock to its release."""

    def __init__(
        self,
        choices: CliOptions,
        command: Sequence[str],
        owner: str,
        *,
        name: str,
        ttl: float,
        wait: float,
        permits: int,
    ) -> None:
        self._choices = choices
        self._command = command
        self._owner = owner
        self._name = name
        self._ttl_s = ttl
        self._wait_s = wait
        self._permits = permits
        self._process: CommandProcess | None = None
        self._is_over = False
        self._task: asyncio.Task[object] | None = None
        """Ours, for as long as a signal may cancel it: until the command is being started."""
        self._early: list[signal.Signals] = []
        """Signals that came while the command was being started, for it to get as soon as it is."""
        self.interrupted_by: signal.Signals | None = None
        """The signal that came before that."""

    async def to_its_end(self) -> int:
        """The exit code. Raises CannotStart, CommandFailed, KvstoreError; CancelledError when a signal came first."""
        from kvstore.client.async_client import AsyncClient  # noqa: PLC0415 - see cli/opening.py

        self._task = asyncio.current_task()
        taken = take_signals(self._heed)
        async with AsyncClient(create_store(self._choices)) as client:
            lock = client.lock(self._name, ttl=self._ttl_s, wait=self._wait_s, owner=self._owner, permits=self._permits)
            try:
                await lock.acquire()
            except LockHeld as error:
                raise held(self._name, "the lock", error, self._wait_s) from error
            try:
                code = await self._run_command(lock, taken)
            except BaseException:
                await self._given_back(lock)
                raise
            if not await self._given_back(lock):
                raise self._lost(f"the command ended with exit code {code}, but others may have held it before that")
            return code

    async def _run_command(self, lock: AsyncLock, taken: Sequence[signal.Signals]) -> int:
        """Starts the command and waits for its end, or brings it about."""
        loop = asyncio.get_running_loop()
        grace_s = grace_s_of(self._ttl_s)
        fence = lock.fence if self._permits == 1 else None
        environment = environment_of(os.environ, self._choices, self._name, fence)
        self._task = None
        self._process = process = await CommandProcess.start(self._command, environment, taken)
        for number in self._early:
            process.send(number)
        ended = loop.create_task(process.ended())
        lost = loop.create_task(lock.until_lost(grace_s))
        try:
            await asyncio.wait([ended, lost], return_when=asyncio.FIRST_COMPLETED)
            if not ended.done():
                why, code = self._why_lost(lock)
                note(f"kvstore: {why} The command is being ended.")
                await process.end(grace_s)
                raise self._lost(f"the command was ended, with exit code {await ended}", code)
            return ended.result()
        finally:
            self._process = None
            self._is_over = True
            lost.cancel()

    def _heed(self, number: signal.Signals, from_terminal: bool) -> None:
        """Passes a signal on. One that comes before the command ends the wait, one after it changes nothing."""
        if self._process is not None:
            if self._process.own_group or not from_terminal:
                self._process.send(number)
        elif self._task is not None:
            self.interrupted_by = number
            self._task.cancel()
        elif not self._is_over:
            self._early.append(number)

    async def _given_back(self, lock: AsyncLock) -> bool:
        """Whether it was held until now. Other trouble is only told."""
        try:
            await lock.release()
        except LockLost:
            return False
        except KvstoreError as error:
            note(
                f"kvstore: the lock "
                f"{escape_unprintable(self._name)!r} could not be given back; its lease frees it within "
                f"{self._ttl_s:g} s: {error}"
            )
        return True

    def _why_lost(self, lock: AsyncLock) -> tuple[str, ExitCode]:
        try:
            lock.check()
        except LockLost as error:
            is_refused = isinstance(error.__cause__, NotAllowed)
            return escape_unprintable(error.detail), ExitCode.NOT_ALLOWED if is_refused else ExitCode.CONDITION_FAILED
        why = f"The lock {escape_unprintable(self._name)!r} could not be renewed, and its lease is almost over."
        return why, ExitCode.CONDITION_FAILED

    def _lost(self, what: str, code: ExitCode = ExitCode.CONDITION_FAILED) -> CommandFailed:
        return CommandFailed(f"the lock {escape_unprintable(self._name)!r} was lost: {what}", code)


def grace_s_of(ttl_s: float) -> float:
    """How long a command may take to end once it must."""
    return min(GRACE_S, ttl_s * GRACE_SHARE)


def environment_of(ours: Mapping[str, str], choices: CliOptions, name: str, fence: int | None) -> dict[str, str]:
    """What the command finds: ours without the options of this command, and where the lock is, and which.

    A lease in KVSTORE_TTL, say, would be taken by `kvstore put` for the time after which its value expires.
    """
    dropped = {env_variable_for(flag) for flag in _OWN_OPTIONS} | {"KVSTORE_FENCE", "KVSTORE_FILE", "KVSTORE_ENDPOINTS"}
    file = choices.chosen_file()
    if file is None:
        dropped.update(VARIABLES.values())
    environment = {variable: value for variable, value in ours.items() if variable not in dropped}
    if file is None:
        environment |= {"KVSTORE_ENDPOINTS": ",".join(choices.members), **choices.credentials.as_environment()}
    elif choices.kind == "file":
        environment["KVSTORE_ENDPOINTS"] = f"file:{Path(file).absolute()}"
    else:
        environment["KVSTORE_FILE"] = str(Path(file).absolute())
    if fence is not None:  # where several hold it, that of the later one would shut out the earlier
        environment["KVSTORE_FENCE"] = str(fence)
    return {**environment, "KVSTORE_LOCK": name}
