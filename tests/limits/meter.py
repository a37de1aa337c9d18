"""Measures processor time and memory. Unlike elapsed time, they change little when the machine is busy."""

import ctypes
import os
import re
import resource
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from tempfile import TemporaryFile

from tests.support.cli_runner import COMMAND_TIMEOUT_S, CommandResult
from tests.support.cluster_harness import clean_environment
from tests.support.forked import ForkedProcess

MIB = 1 << 20
UNTOUCHED_BYTES = 256 * MIB
"""What a process may reserve beyond a cap on memory. The kernel also counts unused pages, such as threads' stacks."""


@dataclass
class Meter:
    """Adds up the cost of the measured parts of one job. With `cap_bytes`, a runaway allocation in them fails."""

    cap_bytes: int | None = None
    processor_s: float = 0.0
    memory_bytes: int = 0
    """The most that a process has grown during a measured part."""
    work: int = 0
    """The steps that the job has counted itself, such as messages. They are compared without an allowance for noise."""
    is_used: bool = False

    @contextmanager
    def processes(self, *pids: int) -> Iterator[None]:
        """Measure running processes during the block. Without arguments, measure the test's own process."""
        with ExitStack() as stack:
            for pid in pids or [os.getpid()]:
                stack.enter_context(self._process(pid))
            yield

    def since_start(self, pid: int) -> None:
        """Add all that a forked `kvstore` process has used so far."""
        self._add(_processor_s(pid), _status_bytes(pid, "VmHWM") - _idle_command_bytes())

    def command(self, *arguments: str, stdin: Path | str = os.devnull, **variables: str) -> CommandResult:
        """Run and measure a `kvstore` command, with these extra environment variables."""
        with open(stdin, "rb") as source, TemporaryFile() as out, TemporaryFile() as err:
            process = ForkedProcess(arguments, clean_environment(**variables), source, out, err)
            try:
                with suppress(ProcessLookupError, LookupError):  # The command has already exited.
                    self._cap(process.pid)
                code = process.wait(COMMAND_TIMEOUT_S)
            finally:
                process.kill()
            self._add(process.processor_s, process.peak_bytes - _idle_command_bytes())
            out.seek(0)
            err.seek(0)
            return CommandResult(code, out.read(), err.read().decode())

    @contextmanager
    def _process(self, pid: int) -> Iterator[None]:
        if pid == os.getpid():  # Free memory that earlier tests have left resident would hide the job's allocations.
            ctypes.CDLL(None).malloc_trim(0)
        Path(f"/proc/{pid}/clear_refs").write_text("5")  # This resets VmHWM, the peak of the resident memory.
        resident_bytes, started_s = _status_bytes(pid, "VmRSS"), _processor_s(pid)
        previous_limits = resource.prlimit(pid, resource.RLIMIT_DATA)
        self._cap(pid)
        try:
            yield
        finally:
            resource.prlimit(pid, resource.RLIMIT_DATA, previous_limits)
        self._add(_processor_s(pid) - started_s, _status_bytes(pid, "VmHWM") - resident_bytes)

    def _cap(self, pid: int) -> None:
        if self.cap_bytes is not None:
            soft = _status_bytes(pid, "VmData") + self.cap_bytes + UNTOUCHED_BYTES
            resource.prlimit(pid, resource.RLIMIT_DATA, (soft, resource.getrlimit(resource.RLIMIT_DATA)[1]))

    def _add(self, processor_s: float, memory_bytes: int) -> None:
        self.is_used = True
        self.processor_s += processor_s
        self.memory_bytes = max(self.memory_bytes, memory_bytes)


def _processor_s(pid: int) -> float:
    """Read the clock that clock_getcpuclockid(3) returns on Linux. /proc counts only hundredths of a second."""
    return time.clock_gettime(~pid << 3 | 2)


def _status_bytes(pid: int, field: str) -> int:
    return int(re.findall(rf"{field}:\s*(\d+) kB", Path(f"/proc/{pid}/status").read_text())[0]) << 10


@cache
def _idle_command_bytes() -> int:
    with open(os.devnull, "r+b") as devnull:
        process = ForkedProcess(["--version"], clean_environment(), devnull, devnull, devnull)
    assert process.wait() == 0
    return process.peak_bytes
