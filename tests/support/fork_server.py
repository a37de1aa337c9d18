"""A server that imports kvstore once, and then forks a child process for each `kvstore` command that a test runs.

Forking saves processor time, because the imports cost more than all the rest of a node's startup. The server's standard
input is a socket, on which it receives requests from forked.py.
"""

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
import time
from typing import Any, NoReturn

import kvstore.cli.main
from kvstore.tools.local.node_process import die_with_parent_hook

REQUEST_BYTES_MAX = 1 << 18
TERMINAL_SIGNALS = (signal.SIGINT, signal.SIGHUP)
"""The signals that a terminal sends. The server ignores them, and restores their handlers in each child."""
PRELOADED_PACKAGES = ("backends", "cli", "client", "server.node", "server.tls", "tools.consul")


def preload() -> None:
    """Import the modules that commands would otherwise import on first use."""
    gc.disable()
    for name in PRELOADED_PACKAGES:
        package = importlib.import_module(f"kvstore.{name}")
        for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
            importlib.import_module(module.name)
    gc.freeze()  # A garbage collection would write to all the memory that the children share.
    gc.enable()


def main() -> None:
    """Serve requests until the socket closes.

    A request with file descriptors starts a command, and the reply is the child's pid. A request without file
    descriptors contains a pid, and the reply is that child's exit code, processor time and peak memory.
    """
    preload()
    previous_handlers = {number: signal.signal(number, signal.SIG_IGN) for number in TERMINAL_SIGNALS}
    die_with_server = die_with_parent_hook(os.getpid())
    requests = socket.socket(fileno=os.dup(0))
    while True:
        request, files, _, _ = socket.recv_fds(requests, REQUEST_BYTES_MAX, 4, socket.MSG_CMSG_CLOEXEC)
        if not request:
            return
        if not files:
            _, status, usage = os.wait4(int(request), 0)
            reply = [os.waitstatus_to_exitcode(status), usage.ru_utime + usage.ru_stime, usage.ru_maxrss << 10]
        elif (reply := os.fork()) == 0:
            if die_with_server is not None:
                die_with_server()
            requests.close()
            for number, handler in previous_handlers.items():
                signal.signal(number, handler)
            # The fourth file stays open until the child exits, which is how the test detects the exit.
            exit_quickly(run_command(json.loads(request), files[:3]))
        for file in files:
            os.close(file)
        requests.send(json.dumps(reply).encode())


def run_command(request: dict[str, Any], streams: list[int]) -> int:
    """Run `kvstore` with the requested streams, environment, directory and arguments, and return its exit code."""
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
        os.close(stream)
    sys.stdin = open(0)  # noqa: SIM115 - stays open until the process exits
    os.environ.clear()
    os.environ.update(request["environment"])
    os.chdir(request["directory"])
    sys.argv = ["kvstore", *request["arguments"]]
    if offset_ns := int(os.environ.get("WALL_CLOCK_OFFSET_NS", "0")):
        shift_wall_clock(offset_ns)
    return kvstore.cli.main.main()


def shift_wall_clock(offset_ns: int) -> None:
    real_time_ns = time.time_ns
    time.time_ns = lambda: real_time_ns() + offset_ns
    time.time = lambda: time.time_ns() / 1e9


def exit_quickly(exit_code: int) -> NoReturn:
    """Exit as Python normally does, but skip the teardown of modules, which takes longer than a typical command."""
    threading._shutdown()
    atexit._run_exitfuncs()
    sys.stdout.flush()
    os._exit(exit_code)


if __name__ == "__main__":
    main()
