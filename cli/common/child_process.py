"""The command under `lock run` or `watch`: starting it, passing signals on to it, ending it and its children.

Whose is Ctrl-C? A terminal sends its signals to one process group, the one in its foreground, and lets only that one
read. So at a terminal the command stays in our group, as it would with `env` or `nice` in front of it: Ctrl-C and
Ctrl-Z reach it as ever, a script around us ends with it, and it can read what is typed. It gets such a signal from
the terminal itself and must not get it from us a second time. Anywhere else the command has a group of its own, which
is signalled whole, and which no signal meant for our caller's group reaches unless we pass it on.

At a terminal "all that it has started" can't be our group, which may hold the script that called us and the other
ends of our pipes. There it is our descendants; the kernel hands us those whose parent ended before them.

Windows has neither process groups nor signals that can be passed on. The console sends Ctrl-C to the command itself,
and ending the command terminates it and its descendants at once.
"""

from __future__ import annotations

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

from kvstore.api.platforms import IS_POSIX
from kvstore.cli.common.process_trees import kill_windows_tree, running_trees
from kvstore.tools.local.node_process import die_with_parent_hook

NOT_FOUND = 127
NOT_EXECUTABLE = 126
"""What shells exit with when a command can't be started."""
POLL_EVERY_S = 0.02
"""Nobody tells us when the last of a group is gone; a look costs microseconds."""
_PR_SET_CHILD_SUBREAPER = 36  # linux/prctl.h


class CommandProcess:
    """The command, from its start to its end."""

    def __init__(self, process: asyncio.subprocess.Process, own_group: bool) -> None:
        self._process = process
        self.own_group = own_group
        """Whether it stands in a process group of its own; if not, the terminal's signals reach it without us."""
        self._being_ended: list[int] = []
        """On macOS, the descendants at the start of end(). They cannot be found again once their parent has exited."""

    @classmethod
    async def start(
        cls,
        command: Sequence[str],
        environment: Mapping[str, str],
        blocked: Iterable[signal.Signals] = (),
        *,
        stdin: bytes | None = None,
    ) -> CommandProcess:
        """Starts the command on our stdin, stdout and stderr. Dies with us. Raises CannotStart.

        blocked: the signals that we keep from ourselves, and that it shall not inherit so.
        stdin: what the command reads on its standard input, instead of ours.
        """
        own_group = IS_POSIX and not in_a_terminals_foreground()
        if IS_POSIX and not own_group:
            _adopt_orphans()
        try:
            process = await asyncio.create_subprocess_exec(
                *command,
                stdin=None if stdin is None else asyncio.subprocess.PIPE,
                env=environment,
                close_fds=False,  # what our caller opened for it is the command's, too; what we open is never inherited
                process_group=0 if own_group else None,
                preexec_fn=_in_the_child(blocked) if IS_POSIX else None,
            )
        except OSError as error:
            raise CannotStart(command[0], error) from error
        if process.stdin is not None:
            process.stdin.write(stdin or b"")
            process.stdin.close()
        return cls(process, own_group)

    async def ended(self) -> int:
        """Waits for the end: the exit code as a shell has it, 128 + the number of the signal that ended it."""
        code = await self._process.wait()
        return code if code >= 0 else 128 - code

    def send(self, number: signal.Signals) -> None:
        """Sends the signal to the command and all that it has started."""
        if not IS_POSIX:
            self._terminate_on_windows()
        elif self.own_group:
            with suppress(ProcessLookupError, PermissionError):  # macOS raises the latter for a group of zombies
                os.killpg(self._process.pid, number)
        else:
            for pid in self._descendants():
                with suppress(ProcessLookupError, PermissionError):
                    os.kill(pid, number)

    async def end(self, grace_s: float) -> None:
        """SIGTERM, and SIGKILL for whoever is left when the grace is over."""
        if not IS_POSIX:
            self._terminate_on_windows()
            await self._process.wait()
            return
        if sys.platform != "linux" and not self.own_group:
            self._being_ended = self._descendants()
        self.send(signal.SIGTERM)
        self.send(signal.SIGCONT)  # one that is stopped could not heed it
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(grace_s):
                    await self._process.wait()
                    while self._is_anyone_left():  # noqa: ASYNC110 - nobody tells
                        await asyncio.sleep(POLL_EVERY_S)
        finally:  # a cancellation shortens the grace period, but leaves no process behind
            self.send(signal.SIGKILL)
            await self._process.wait()

    def _is_anyone_left(self) -> bool:
        if not self.own_group:
            return bool(self._descendants())
        try:
            os.killpg(self._process.pid, 0)
        except (ProcessLookupError, PermissionError):  # somebody else's, whom our signals don't reach either
            return False
        return True

    def _descendants(self) -> list[int]:
        if sys.platform == "linux":
            return descendants(os.getpid())
        command = [self._process.pid] if self._process.returncode is None else []
        return running_trees([*command, *self._being_ended])

    def _terminate_on_windows(self) -> None:
        if self._process.returncode is None:
            kill_windows_tree(self._process.pid)
            with suppress(OSError):
                self._process.terminate()


class CannotStart(Exception):
    """The command can't be started."""

    def __init__(self, name: str, error: OSError) -> None:
        super().__init__(f"{name!r} can't be started: {error.strerror}")
        self.exit_code = NOT_FOUND if isinstance(error, FileNotFoundError) else NOT_EXECUTABLE
        """What a shell would exit with."""


def refuse_what_is_missing(name: str) -> None:
    """Raises CannotStart for a command that is nowhere: nobody should stand in line first, to learn that then."""
    if shutil.which(name, os.F_OK) is None and not Path(name).is_dir():
        raise CannotStart(name, FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT)))


def in_a_terminals_foreground() -> bool:
    """Whether a terminal's keys send their signals to our process group."""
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


def descendants(ancestor: int) -> list[int]:
    """The processes below this one that run, by what /proc tells; parents before their children."""
    children: dict[int, list[int]] = {}
    ended = set()
    for entry in Path("/proc").iterdir():
        if not entry.name.isdigit():
            continue
        try:
            state, parent = (entry / "stat").read_text().rpartition(")")[2].split()[:2]
        except (OSError, ValueError):  # gone meanwhile
            continue
        children.setdefault(int(parent), []).append(int(entry.name))
        if state in "ZX":
            ended.add(int(entry.name))
    found = []
    unseen = [ancestor]
    while unseen:
        below = children.get(unseen.pop(0), [])
        found += below
        unseen += below
    return [pid for pid in found if pid not in ended]


def _adopt_orphans() -> None:
    """Makes us, not init, the parent of descendants whose own parent has ended."""
    if sys.platform == "linux":
        import ctypes  # noqa: PLC0415 - nobody else needs it

        ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


def reap_orphans() -> None:
    """Collect the adopted processes that have exited, so that no zombies pile up. No command may be running."""
    with suppress(ChildProcessError):
        while IS_POSIX and os.waitpid(-1, os.WNOHANG)[0]:
            pass


def _in_the_child(blocked: Iterable[signal.Signals]) -> Callable[[], None]:
    """For preexec_fn: what the command must not inherit, and that it dies with us."""
    bind_life = die_with_parent_hook(os.getpid())

    def prepare() -> None:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, blocked)
        if bind_life is not None:
            bind_life()

    return prepare


def _signals(*names: str) -> tuple[signal.Signals, ...]:
    """Return those of the named signals that this system has. SIGBREAK is Ctrl-Break on Windows."""
    return tuple(getattr(signal, name) for name in names if hasattr(signal, name))


PASSED_ON = _signals("SIGHUP", "SIGINT", "SIGQUIT", "SIGTERM", "SIGUSR1", "SIGUSR2", "SIGBREAK")
"""Those that would end us and are meant for the command."""
_OF_THE_TERMINAL = frozenset(_signals("SIGHUP", "SIGINT", "SIGQUIT", "SIGBREAK"))
_SI_KERNEL = 0x80  # asm-generic/siginfo.h: from the kernel itself, as a terminal's are

Heed = Callable[[signal.Signals, bool], None]
"""(the signal, whether a terminal sent it, to everyone in its foreground)"""


def take_signals(heed: Heed) -> list[signal.Signals]:
    """Calls heed on the running loop for each of those signals, to the end of this process; the signals it takes.

    One that our caller has us ignore, as nohup does, stays ignored. The signals are blocked from here on: a child must
    be told not to inherit that.
    """
    loop = asyncio.get_running_loop()
    taken = [number for number in PASSED_ON if signal.getsignal(number) != signal.SIG_IGN]
    if not IS_POSIX:  # the event loop of Windows has no add_signal_handler

        def handle(number: int, _: object) -> None:
            with suppress(RuntimeError):  # the loop is closed: nothing is left to interrupt
                loop.call_soon_threadsafe(heed, signal.Signals(number), number in _OF_THE_TERMINAL)

        for number in taken:
            signal.signal(number, handle)
        return []
    if not hasattr(signal, "sigwaitinfo"):  # macOS: guess by the kind of signal
        for number in taken:
            loop.add_signal_handler(number, heed, number, number in _OF_THE_TERMINAL)
        return []
    signal.pthread_sigmask(signal.SIG_BLOCK, taken)

    def wait_for_them() -> None:
        while True:
            told = signal.sigwaitinfo(taken)
            try:
                loop.call_soon_threadsafe(heed, signal.Signals(told.si_signo), told.si_code == _SI_KERNEL)
            except RuntimeError:  # the loop is closed: nothing is left to interrupt
                return

    threading.Thread(target=wait_for_them, name="signals", daemon=True).start()
    return taken
