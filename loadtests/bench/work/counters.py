"""Counts the bytecodes and calls of each function, or the instructions of this process."""

import os
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import CodeType, FrameType

import msgspec

VALGRIND = ("valgrind", "--quiet", "--tool=cachegrind", "--cache-sim=no", "--cachegrind-out-file=instructions.%p")
"""The command under which count_instructions() works. Virtual machines rarely have the processor's own counters."""
HARNESS = ("tests.", "loadtests.", "time_machine", "__main__")


class Work(msgspec.Struct):
    totals: dict[str, float] = {}
    bytecodes: dict[str, float] = {}
    """The bytecodes of each function, without those of the functions that it calls."""
    calls: dict[str, float] = {}
    """The calls of each function. A coroutine counts each time that it resumes."""

    def per_unit(self, units: int) -> Work:
        tables = msgspec.structs.astuple(self)
        return Work(*({name: count / units for name, count in table.items()} for table in tables))


class _Function:
    def __init__(self, frame: FrameType) -> None:
        self.code: CodeType = frame.f_code  # This keeps its id from being reused.
        self.name = f"{frame.f_globals.get('__name__')}:{self.code.co_qualname}".replace(".<locals>", "")
        self.is_counted = not self.name.startswith(HARNESS)
        self.calls = self.bytecodes = 0

    def on_event(self, frame: FrameType, event: str, argument: object) -> None:
        if event == "opcode":
            self.bytecodes += 1


@contextmanager
def count_bytecodes(work: Work) -> Iterator[None]:
    functions: dict[int, _Function] = {}

    def on_call(frame: FrameType, event: str, argument: object) -> None:
        if (function := functions.get(id(frame.f_code))) is None:
            function = functions[id(frame.f_code)] = _Function(frame)
        if function.is_counted:
            function.calls += 1
            frame.f_trace = function.on_event
            frame.f_trace_lines, frame.f_trace_opcodes = False, True

    sys.settrace(on_call)
    try:
        yield
    finally:
        sys.settrace(None)
    bytecodes, calls = Counter[str](), Counter[str]()
    for function in functions.values():
        bytecodes[function.name] += function.bytecodes
        calls[function.name] += function.calls
    work.bytecodes, work.calls = dict(+bytecodes), dict(+calls)
    work.totals |= {"bytecodes": bytecodes.total(), "function calls": calls.total()}


@contextmanager
def count_instructions(work: Work) -> Iterator[None]:
    before = _instructions_so_far()
    yield
    work.totals["instructions"] = _instructions_so_far() - before


def _instructions_so_far() -> int:
    """Valgrind reports only when a process exits, but a child inherits the count of its parent."""
    if (child := os.fork()) == 0:
        os._exit(0)
    os.waitpid(child, 0)
    return int(Path(f"instructions.{child}").read_text().rpartition("summary:")[2])
