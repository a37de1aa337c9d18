"""The `lock run` subcommand, which holds a lock while a command runs and terminates the command if the lock is lost.

The lease is renewed in the background. If renewals fail and less than the grace period remains of the lease, the
command gets SIGTERM and then SIGKILL, so that it has exited before another client can acquire the lock. If the command
still outlives the lock, the fencing token makes the store reject its writes.
"""

import asyncio
import logging
import os
import signal
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from kvstore.backends.credentials import VARIABLES
from kvstore.cli.common.connect import create_client
from kvstore.cli.common.errors import CommandFailed, ExitCode
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.locks.options import default_owner, lease_options, name_argument, permits_option
from kvstore.cli.common.locks.requests import LOCK, lock_held_error
from kvstore.cli.common.options import DashArgumentCommand, env_variable_for, option, store_options
from kvstore.cli.common.processes.child_process import (
    CannotStart,
    CommandProcess,
    intercept_signals,
    require_command_exists,
)
from kvstore.cli.common.terminal.error_output import report_error
from kvstore.cli.common.terminal.output import escape_unprintable, note
from kvstore.errors import KvstoreError, LockHeld, LockLost, NotAllowed

if TYPE_CHECKING:
    from kvstore.client.locks.async_locks import AsyncLock

GRACE_S = 2.0
"""The time between SIGTERM and SIGKILL for a command whose lock is being lost."""
GRACE_FRACTION_MAX = 1 / 3
"""The largest fraction of a lock's lease that is reserved for stopping the user's command before the lease ends.

The limit leaves time to renew a short lease.
"""

_WITHHELD_FLAGS = ("--ttl", "--wait", "--owner", "--permits", "--fence", "--file", "--endpoints")
"""The options whose environment variables the user's command must not inherit."""


@click.command("run", cls=DashArgumentCommand)
@name_argument
@click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED)
@lease_options
@option("--owner", help="Name under which others see the holder. [default: user@host:pid of this process]")
@permits_option
@store_options
@click.pass_obj
def run_command(options: CliOptions, /, *, command: tuple[str, ...], owner: str | None, **lease_settings: Any) -> int:
    """Run COMMAND while holding the lock NAME.

    \b
      kvstore lock run NAME -- COMMAND...

    The lease is renewed while COMMAND runs, and the lock is released when COMMAND exits. Signals are forwarded to
    COMMAND. If the lease cannot be renewed, COMMAND and its child processes get SIGTERM 2 s before the lease expires
    (or a third of the lease before, if that is shorter). They get SIGKILL when it expires, before another client can
    acquire the lock.

    COMMAND gets the lock's name in KVSTORE_LOCK, the fencing token in KVSTORE_FENCE, and the store's address in
    KVSTORE_ENDPOINTS. A lock has no token if --permits allows several holders, and then passes on that of an outer
    `lock run` on the same store.

    Inside COMMAND, `kvstore txn` and the commands that read or write one key are fenced automatically, and are refused
    unless they use strong consistency. `list`, `count`, `usage`, `export`, `history`, `import`, `rollback`,
    `delete --prefix`, a `copy` into a store and a `watch` without a command cannot send the token, and are refused. For
    keys that the lock does not protect, unset the variable: `env -u KVSTORE_FENCE kvstore list PREFIX`.

    \b
    The exit code is that of COMMAND, or one of these:
      4      another client holds the lock, or the lock was lost
      7      permission denied to acquire or renew the lock
      126    COMMAND cannot be executed
      127    COMMAND was not found
      128+N  COMMAND was killed by signal N
    """
    logging.getLogger("kvstore.client").setLevel(logging.ERROR)  # This command reports lease problems itself.
    lock_run = LockRun(options, command, default_owner(os.getpid()) if owner is None else owner, **lease_settings)
    try:
        require_command_exists(command[0])
        return asyncio.run(lock_run.run())
    except CannotStart as error:
        return report_error(str(error), error.exit_code, "cannot-start")
    except asyncio.CancelledError:
        return 128 + (lock_run.interrupted_by or signal.SIGINT)


class LockRun:
    """One execution of `lock run`, which acquires the lock, runs the user's command and releases the lock."""

    def __init__(
        self,
        options: CliOptions,
        command: Sequence[str],
        owner: str,
        *,
        name: str,
        ttl: float,
        wait: float,
        permits: int,
    ) -> None:
        self.options = options
        self.command = command
        self.owner = owner
        self.name = name
        self.ttl = ttl
        self.wait = wait
        self.permits = permits
        self._process: CommandProcess | None = None
        self._has_command_exited = False
        self._acquiring_task: asyncio.Task[object] | None = None
        """The task that waits for the lock, and that a signal such as Ctrl-C cancels.

        It is None once the user's command is being started.
        """
        self._pending_signals: list[signal.Signals] = []
        """The signals that arrived while the command was being started. They are forwarded as soon as it runs."""
        self.interrupted_by: signal.Signals | None = None
        """The signal that cancelled the wait for the lock, if any."""

    async def run(self) -> int:
        """Run the user's command under the lock, and return the command's exit code.

        Raises:
            CannotStart: The command cannot be executed.
            CommandFailed: Another client holds the lock, or the lock was lost.
            KvstoreError: The request for the lock failed.
            CancelledError: A signal arrived before the command was started.
        """
        self._acquiring_task = asyncio.current_task()
        blocked_signals = intercept_signals(self._on_signal)
        async with create_client(self.options) as client:
            lock = client.lock(self.name, ttl=self.ttl, wait=self.wait, owner=self.owner, permits=self.permits)
            try:
                await lock.acquire()
            except LockHeld as error:
                raise lock_held_error(self.name, LOCK, error, self.wait) from error
            try:
                code = await self._run_command(lock, blocked_signals)
            except BaseException:
                await self._release(lock)
                raise
            if not await self._release(lock):
                raise self._lock_lost_error(
                    f"the command exited with code {code}, but another client may have held the lock while it ran"
                )
            return code

    async def _run_command(self, lock: AsyncLock, blocked_signals: Sequence[signal.Signals]) -> int:
        """Run the command and return its exit code. If the lock is lost, terminate it and raise CommandFailed."""
        loop = asyncio.get_running_loop()
        grace_s = grace_period_s(self.ttl)
        fence = lock.fence if self.permits == 1 else None
        environment = command_environment(os.environ, self.options, self.name, fence)
        self._acquiring_task = None
        self._process = process = await CommandProcess.start(self.command, environment, blocked_signals)
        for number in self._pending_signals:
            process.send_signal(number)
        exited = loop.create_task(process.wait())
        lost = loop.create_task(lock.until_lost(grace_s))
        try:
            await asyncio.wait([exited, lost], return_when=asyncio.FIRST_COMPLETED)
            if not exited.done():
                reason, code = self._loss_reason(lock)
                note(f"kvstore: {reason} Terminating the command.")
                await process.terminate(grace_s)
                raise self._lock_lost_error(f"the command was terminated and exited with code {await exited}", code)
            return exited.result()
        finally:
            self._process = None
            self._has_command_exited = True
            lost.cancel()

    def _on_signal(self, number: signal.Signals, from_terminal: bool) -> None:
        """Forward a signal to the command.

        Before the command starts, a signal cancels the wait for the lock. After the command exits, signals are ignored.
        """
        if self._process is not None:
            if self._process.own_group or not from_terminal:
                self._process.send_signal(number)
        elif self._acquiring_task is not None:
            self.interrupted_by = number
            self._acquiring_task.cancel()
        elif not self._has_command_exited:
            self._pending_signals.append(number)

    async def _release(self, lock: AsyncLock) -> bool:
        """Release the lock, and return False if it had already been lost. Any other failure only prints a warning."""
        try:
            await lock.release()
        except LockLost:
            return False
        except KvstoreError as error:
            note(
                f"kvstore: could not release the lock {escape_unprintable(self.name)!r}; "
                f"it will be free when its lease expires, within {self.ttl:g} s: {error}"
            )
        return True

    def _loss_reason(self, lock: AsyncLock) -> tuple[str, ExitCode]:
        """Return a sentence that explains why the lock is lost or about to be lost, and the matching exit code."""
        try:
            lock.check()
        except LockLost as error:
            is_denied = isinstance(error.__cause__, NotAllowed)
            return escape_unprintable(error.detail), ExitCode.NOT_ALLOWED if is_denied else ExitCode.CONDITION_FAILED
        reason = f"The lock {escape_unprintable(self.name)!r} could not be renewed, and its lease is about to expire."
        return reason, ExitCode.CONDITION_FAILED

    def _lock_lost_error(self, consequence: str, code: ExitCode = ExitCode.CONDITION_FAILED) -> CommandFailed:
        return CommandFailed(f"the lock {escape_unprintable(self.name)!r} was lost: {consequence}", code)


def grace_period_s(ttl_s: float) -> float:
    """Return the time between SIGTERM and SIGKILL for a command that runs under a lease of `ttl_s` seconds."""
    return min(GRACE_S, ttl_s * GRACE_FRACTION_MAX)


def command_environment(
    inherited: Mapping[str, str], options: CliOptions, name: str, fence: int | None
) -> dict[str, str]:
    """Return the environment for the user's command, with the store's address, the lock's name and the fencing token.

    The variables for the options of `lock run` itself are removed. Otherwise a nested `kvstore put` would, for example,
    take the lease time in KVSTORE_TTL as the time to live of its value.
    """
    removed = set(map(env_variable_for, _WITHHELD_FLAGS))
    file = options.chosen_file()
    if file is None:
        removed.update(VARIABLES.values())
    environment = {variable: value for variable, value in inherited.items() if variable not in removed}
    if file is None:
        environment |= {"KVSTORE_ENDPOINTS": ",".join(options.members), **options.credentials.as_environment()}
    else:
        environment["KVSTORE_ENDPOINTS"] = f"file:{Path(file).absolute()}"
        if options.kind != "file":
            environment["KVSTORE_FILE"] = str(Path(file).absolute())
    is_same_store = environment["KVSTORE_ENDPOINTS"] == inherited.get("KVSTORE_ENDPOINTS")
    if fence is not None:  # With several holders there is no token, because a later one would fence off the others.
        environment["KVSTORE_FENCE"] = str(fence)
    elif is_same_store and (outer := inherited.get("KVSTORE_FENCE")):  # A semaphore runs under an outer lock.
        environment["KVSTORE_FENCE"] = outer if "=" in outer else f"{inherited.get('KVSTORE_LOCK', '')}={outer}"
    return {**environment, "KVSTORE_LOCK": name}
