"""Becomes one `kvstore ...` after another: reads from the socket that is its stdin what to run, and forks.

It has imported the program already, which costs a node more of a processor than all that it does until it is ready.
See forked.py for who asks.
"""

from __future__ import annotations

import atexit
import gc
import importlib
import json
import os
import pkgutil
import signal
import socket
import sys
import threading
from typing import Any, NoReturn

import kvstore.cli
import kvstore.cli.main
import kvstore.server.node.process
from kvstore.tools.local.node_process import die_with_parent_hook

REQUEST_BYTES_MAX = 1 << 18
OF_TERMINALS = (signal.SIGINT, signal.SIGHUP)
"""Ignored here: they are for what we have become."""


def main() -> None:
    """Answers a request to start with the process's id, and such an id with its exit code, until nobody can ask."""
    for module in pkgutil.walk_packages(kvstore.cli.__path__, "kvstore.cli."):
        importlib.import_module(module.name)
    gc.freeze()  # a collection would write to all memory that the forks share
    before = {number: signal.signal(number, signal.SIG_IGN) for number in OF_TERMINALS}
    die_with_us = die_with_parent_hook(os.getpid())
    requests = socket.socket(fileno=os.dup(0))
    while True:
        request, files, _, _ = socket.recv_fds(requests, REQUEST_BYTES_MAX, 4, socket.MSG_CMSG_CLOEXEC)
        if not request:
            return
        if not files:
            answer = os.waitstatus_to_exitcode(os.waitpid(int(request), 0)[1])
        elif (answer := os.fork()) == 0:
            if die_with_us is not None:
                die_with_us()
            requests.close()
            for number, handler in before.items():
                signal.signal(number, handler)
            end(become(json.loads(request), files[:3]))  # the fourth is open for as long as we live
        for file in files:
            os.close(file)
        requests.send(str(answer).encode())


def become(request: dict[str, Any], streams: list[int]) -> int:
    """Runs the program as a new process would find itself, and returns its exit code."""
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
        os.close(stream)
    sys.stdin = open(0)  # noqa: SIM115 - for as long as the process lives
    os.environ.clear()
    os.environ.update(request["environment"])
    os.chdir(request["folder"])
    sys.argv = ["kvstore", *request["arguments"]]
    return kvstore.cli.main.main()


def end(exit_code: int) -> NoReturn:
    """Ends as Python does, but leaves what was imported to the system: to take it apart costs more than a command."""
    threading._shutdown()
    atexit._run_exitfuncs()
    sys.stdout.flush()
    os._exit(exit_code)


if __name__ == "__main__":
    main()
