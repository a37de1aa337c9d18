"""Finds and ends the processes that a command has started, on the systems that have no /proc."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

TOOL_TIMEOUT_S = 5.0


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
    found = [pid for pid in parents if pid in roots]
    while children := [pid for pid, parent in parents.items() if parent in found and pid not in found]:
        found += children
    return found


def kill_windows_tree(pid: int) -> None:
    """Terminate a running process and its descendants with `taskkill`. The caller handles a process that survives."""
    if sys.platform == "win32":
        taskkill = Path(os.environ.get("SYSTEMROOT", r"C:\Windows"), "System32", "taskkill.exe")
        command = [str(taskkill), "/T", "/F", "/PID", str(pid)]
        with suppress(OSError, subprocess.SubprocessError):
            subprocess.run(command, capture_output=True, check=False, timeout=TOOL_TIMEOUT_S)
