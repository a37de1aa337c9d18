"""Finds the running descendants of processes."""

from collections.abc import Iterable
from contextlib import suppress


def running_trees(roots: Iterable[int]) -> list[int]:
    """Return the pids of the running processes among `roots` and their descendants, with parents before children."""
    import psutil  # noqa: PLC0415 - most commands exit without being signalled

    processes = []
    for pid in roots:
        with suppress(psutil.Error):  # A process can exit at any moment.
            root = psutil.Process(pid)
            processes += [root, *root.children(recursive=True)]
    running = []
    for process in dict.fromkeys(processes):
        with suppress(psutil.Error):
            if process.status() not in (psutil.STATUS_ZOMBIE, psutil.STATUS_DEAD):
                running.append(process.pid)
    return running


def descendants(ancestor: int) -> list[int]:
    """Return the pids of a process's running descendants, with parents before children."""
    return [pid for pid in running_trees([ancestor]) if pid != ancestor]
