"""Tests of finding the descendants of a process."""

import os
import signal
import subprocess

from kvstore.cli.common.processes.process_trees import descendants, running_trees


def test_descendants_lists_children_before_grandchildren() -> None:
    with subprocess.Popen(["sh", "-c", "sleep 60 & echo $!; wait"], stdout=subprocess.PIPE) as shell:
        assert shell.stdout is not None
        sleep_pid = int(shell.stdout.readline())
        try:
            found = descendants(os.getpid())  # may also contain processes of other tests
            assert found.index(shell.pid) < found.index(sleep_pid)
            assert descendants(shell.pid) == [sleep_pid]
        finally:
            os.kill(sleep_pid, signal.SIGKILL)


def test_descendants_are_found_only_while_they_run() -> None:
    script = "sh -c 'echo $$; read line'; true"
    with subprocess.Popen(["sh", "-c", script], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as shell:
        child = int(shell.stdout.readline())
        assert running_trees([shell.pid]) == [shell.pid, child]
    assert running_trees([shell.pid, child]) == []


def test_zombie_does_not_count_as_running() -> None:
    with subprocess.Popen(["true"]) as child:
        os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)
        assert child.pid not in descendants(os.getpid())
