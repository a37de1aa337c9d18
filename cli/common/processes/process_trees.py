"""Finds and terminates a process's descendants, using /proc on Linux, `ps` on macOS and `taskkill` on Windows."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

TOOL_TIMEOUT_S = 5.0
"""The timeout for `ps` and `taskkill`, so that a stuck system tool cannot block the shutdown of a command."""


def descendants(ancestor: int) -> list[int]:
    """Return the pids of a process's running descendants on Linux, with parents before their children."""
    parents = {}
    exited = set()
    for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
        with suppress(OSError, ValueError):  # The process has exited in the meantime.
            state, parent = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[:2]
            parents[pid] = int(parent)
            if state in "ZX":
                exited.add(pid)
    return [pid for pid in _with_descendants([ancestor], parents)[1:] if pid not in exited]


def running_trees(roots: Collection[int]) -> list[int]:
    """Return the running processes among `roots` and their descendants, as `ps` lists them on macOS."""
    if not roots:
        return []
    try:
        command = ["/bin/ps", "-A", "-o", "pid=", "-o", "ppid=", "-o", "stat="]
        listing = subprocess.run(command, capture_output=True, text=True, check=True, timeout=TOOL_TIMEOUT_S).stdout
    except (OSError, subprocess.SubprocessError):
        return list(roots)
    rows = (line.split() for line in listing.splitlines())
    parents = {int(pid): int(parent) for pid, parent, state in rows if not state.startswith("Z")}
    return _with_descendants([pid for pid in parents if pid in roots], parents)


def _with_descendants(roots: list[int], parents: dict[int, int]) -> list[int]:
    found = dict.fromkeys(roots)
    while children := [pid for pid, parent in parents.items() if parent in found and pid not in found]:
        found |= dict.fromkeys(children)
    return list(found)


def kill_windows_tree(pid: int) -> None:
    """Terminate a running process and its descendants with `taskkill`. The caller handles a process that survives."""
    if sys.platform == "win32":
        taskkill = Path(os.environ.get("SYSTEMROOT", r"C:\Windows"), "System32", "taskkill.exe")
        command = [str(taskkill), "/T", "/F", "/PID", str(pid)]
        with suppress(OSError, subprocess.SubprocessError):
            subprocess.run(command, capture_output=True, check=False, timeout=TOOL_TIMEOUT_S)
