"""Runs the user's command for `lock run` and `watch`: starts it, forwards signals to it, and terminates its processes.

A terminal sends signals such as Ctrl-C only to its foreground process group, and lets only that group read input. So
when kvstore runs in the foreground of a terminal, the command stays in kvstore's process group, as it would under `env`
or `nice`. Ctrl-C and Ctrl-Z then reach the command as usual, a calling script stops together with it, and it can read
typed input. Because the command gets those signals directly from the terminal, kvstore must not forward them too.
Everywhere else, the command gets its own process group. kvstore signals that whole group, and a signal for the caller's
group reaches the command only if kvstore forwards it.

In a terminal, kvstore cannot terminate the command by signalling the shared process group, which may also contain the
calling script and the other commands of a pipeline. It signals its own descendants instead. On Linux it registers as a
subreaper, so that orphaned processes remain its descendants.

Windows has neither process groups nor signals that can be forwarded. The console sends Ctrl-C to the command directly,
and terminating the command kills it and its descendants immediately.
"""

import asyncio
import errno
import os
import shutil
import signal
import sys
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from kvstore.cli.common.processes.process_trees import descendants, running_trees
from kvstore.client.relative_paths import absolute_variables
from kvstore.process.platforms import IS_POSIX
from kvstore.tools.local.node_process import die_with_parent_hook

EXIT_NOT_FOUND = 127
"""The exit code that shells use when a command does not exist."""
EXIT_NOT_EXECUTABLE = 126
"""The exit code that shells use when a command exists but cannot be executed."""
POLL_INTERVAL_S = 0.02
"""How often to check whether all of a command's processes have exited. No event reports that, and a check is cheap."""
_PR_SET_CHILD_SUBREAPER = 36  # from linux/prctl.h


class CommandProcess:
    """A running user command, which can be awaited, signalled and terminated together with its descendants."""

    def __init__(self, process: asyncio.subprocess.Process, own_group: bool) -> None:
        self._process = process
        self.own_group = own_group
        """Whether the command has its own process group. If not, it gets the terminal's signals directly."""
        self._terminating_pids: list[int] = []
        """On macOS, the pids of the command's descendants at the moment when `terminate()` began.

        They are saved because a descendant cannot be found again once its parent has exited.
        """

    @classmethod
    async def start(
        cls,
        command: Sequence[str],
        environment: Mapping[str, str],
        blocked_signals: Iterable[signal.Signals] = (),
        *,
        stdin: bytes | None = None,
    ) -> CommandProcess:
        """Start a command that shares this process's standard streams. On Linux, it dies when this process dies.

        Args:
            command: The program and its arguments.
            environment: The command's environment variables. The paths of a store and of its credentials are made
                absolute, because the command may change its working directory.
            blocked_signals: The signals that this process has blocked. They are unblocked in the command.
            stdin: The bytes to send to the command's standard input, or None to let it inherit standard input.

        Raises:
            CannotStart: The program does not exist or cannot be executed.
        """
        own_group = IS_POSIX and not is_in_terminal_foreground()
        if IS_POSIX and not own_group:
            _adopt_orphans()
        try:
            process = await asyncio.create_subprocess_exec(
                *command,
                stdin=None if stdin is None else asyncio.subprocess.PIPE,
                env={**environment, **absolute_variables(environment)},
                # Pass on the descriptors that kvstore inherited. Those that Python opens are not inheritable anyway.
                close_fds=False,
                process_group=0 if own_group else None,
                preexec_fn=_child_setup(blocked_signals) if IS_POSIX else None,
            )
        except OSError as error:
            raise CannotStart(command[0], error) from error
        if process.stdin is not None:
            process.stdin.write(stdin or b"")
            process.stdin.close()
        return cls(process, own_group)

    async def wait(self) -> int:
        """Wait for the command to exit and return its exit code. As in a shell, death by signal N gives 128 + N."""
        code = await self._process.wait()
        return code if code >= 0 else 128 - code

    def send_signal(self, number: signal.Signals) -> None:
        """Send a signal to the command and to every process that it has started. On Windows, any signal kills them."""
        if not IS_POSIX:
            for pid in self._descendants():
                with suppress(OSError):
                    os.kill(pid, signal.SIGTERM)
        elif self.own_group:
            with suppress(ProcessLookupError, PermissionError):  # macOS raises PermissionError for a group of zombies.
                os.killpg(self._process.pid, number)
        else:
            for pid in self._descendants():
                with suppress(ProcessLookupError, PermissionError):
                    os.kill(pid, number)

    async def terminate(self, grace_s: float) -> None:
        """Send SIGTERM to the command's processes, and SIGKILL to any that still run after `grace_s` seconds."""
        if not IS_POSIX:
            self.send_signal(signal.SIGTERM)
            await self._process.wait()
            return
        if sys.platform != "linux" and not self.own_group:
            self._terminating_pids = self._descendants()
        self.send_signal(signal.SIGTERM)
        self.send_signal(signal.SIGCONT)  # A stopped process cannot handle SIGTERM until it is resumed.
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(grace_s):
                    await self._process.wait()
                    while self._has_running_processes():  # noqa: ASYNC110 - there is no event to wait for
                        await asyncio.sleep(POLL_INTERVAL_S)
        finally:  # A cancellation shortens the grace period, but leaves no process behind.
            self.send_signal(signal.SIGKILL)
            await self._process.wait()

    def _has_running_processes(self) -> bool:
        if not self.own_group:
            return bool(self._descendants())
        try:
            os.killpg(self._process.pid, 0)
        except ProcessLookupError, PermissionError:  # Another user's processes cannot be killed, so do not wait.
            return False
        return True

    def _descendants(self) -> list[int]:
        if sys.platform == "linux":
            return descendants(os.getpid())
        command = [self._process.pid] if self._process.returncode is None else []
        return running_trees([*command, *self._terminating_pids])


class CannotStart(Exception):
    """Raised when the user's command does not exist or cannot be executed."""

    def __init__(self, name: str, error: OSError) -> None:
        super().__init__(f"Cannot start {name!r}: {error.strerror}")
        self.exit_code = EXIT_NOT_FOUND if isinstance(error, FileNotFoundError) else EXIT_NOT_EXECUTABLE
        """The exit code that a shell would use for the same failure."""


def require_command_exists(name: str) -> None:
    """Raise CannotStart if a program does not exist, so that `lock run` fails before it waits for the lock."""
    if shutil.which(name, os.F_OK) is None and not Path(name).is_dir():
        raise CannotStart(name, FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT)))


def is_in_terminal_foreground() -> bool:
    """Return whether this process is in a terminal's foreground process group, and therefore receives Ctrl-C."""
    try:
        terminal = os.open("/dev/tty", os.O_RDONLY | os.O_NOCTTY)
    except OSError:
        return False
    try:
        return os.tcgetpgrp(terminal) == os.getpgrp()
    except OSError:
        return False
    finally:
        os.close(terminal)


def _adopt_orphans() -> None:
    """On Linux, make this process (instead of init) the new parent of any descendant whose own parent exits."""
    if sys.platform == "linux":
        import ctypes  # noqa: PLC0415 - only needed in a terminal

        ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


def reap_orphans() -> None:
    """Reap adopted child processes that have exited, so that zombies do not pile up.

    Do not call this while a CommandProcess is running, because it could consume that command's exit status.
    """
    with suppress(ChildProcessError):
        while IS_POSIX and os.waitpid(-1, os.WNOHANG)[0]:
            pass


def _child_setup(blocked_signals: Iterable[signal.Signals]) -> Callable[[], None]:
    """Return a `preexec_fn` that unblocks signals in the child and, on Linux, makes the child die with this process."""
    die_with_parent = die_with_parent_hook(os.getpid())

    def prepare() -> None:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, blocked_signals)
        if die_with_parent is not None:
            die_with_parent()

    return prepare


def _available_signals(*names: str) -> tuple[signal.Signals, ...]:
    """Return the named signals that exist on this system. SIGBREAK is Ctrl-Break on Windows."""
    return tuple(getattr(signal, name) for name in names if hasattr(signal, name))


FORWARDED_SIGNALS = _available_signals("SIGHUP", "SIGINT", "SIGQUIT", "SIGTERM", "SIGUSR1", "SIGUSR2", "SIGBREAK")
"""The signals that `lock run` forwards to its command. By default, each of them would terminate kvstore itself."""
_TERMINAL_SIGNALS = frozenset(_available_signals("SIGHUP", "SIGINT", "SIGQUIT", "SIGBREAK"))
"""The signals that are assumed to come from the terminal on systems that do not report a signal's sender."""
_SI_KERNEL = 0x80
"""The `si_code` of a signal that the kernel sent, as it does for a terminal. From asm-generic/siginfo.h."""

SignalHandler = Callable[[signal.Signals, bool], None]
"""A callback for a received signal.

Its second argument is True if a terminal sent the signal to its whole foreground process group, as it does for Ctrl-C.
"""


def intercept_signals(handler: SignalHandler) -> list[signal.Signals]:
    """Call `handler` on the running event loop for each of FORWARDED_SIGNALS that arrives, until this process exits.

    A signal that the parent process set to be ignored, as nohup does, stays ignored.

    Returns:
        The signals that this function has blocked in order to receive them. Pass them to `CommandProcess.start()`, so
        that the command does not inherit the block.
    """
    loop = asyncio.get_running_loop()
    intercepted = [number for number in FORWARDED_SIGNALS if signal.getsignal(number) != signal.SIG_IGN]
    if not IS_POSIX:  # The Windows event loop has no add_signal_handler().

        def handle(number: int, _: object) -> None:
            with suppress(RuntimeError):  # The loop is closed, so there is nothing left to interrupt.
                loop.call_soon_threadsafe(handler, signal.Signals(number), number in _TERMINAL_SIGNALS)

        for number in intercepted:
            signal.signal(number, handle)
        return []
    if not hasattr(signal, "sigwaitinfo"):  # macOS does not report the sender, so guess it from the signal.
        for number in intercepted:
            loop.add_signal_handler(number, handler, number, number in _TERMINAL_SIGNALS)
        return []
    signal.pthread_sigmask(signal.SIG_BLOCK, intercepted)

    def receive_signals() -> None:
        while True:
            info = signal.sigwaitinfo(intercepted)
            try:
                loop.call_soon_threadsafe(handler, signal.Signals(info.si_signo), info.si_code == _SI_KERNEL)
            except RuntimeError:  # The loop is closed, so there is nothing left to interrupt.
                return

    threading.Thread(target=receive_signals, name="signals", daemon=True).start()
    return intercepted
