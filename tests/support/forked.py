"""`kvstore ...` as a process of its own that begins where its imports are done.

The tests start it by the hundred. From there on it is like any other: it has its own arguments, environment and files,
and is killed and waited for. How a new one begins is shown by tests that start it as people do, with subprocess.
"""

from __future__ import annotations

import atexit
import json
import os
import select
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import IO

REPLY_BYTES_MAX = 100
_server_lock = threading.Lock()


class ForkedProcess:
    """The process, with what subprocess.Popen has for it."""

    def __init__(self, arguments: Sequence[str | bytes], environment: Mapping[str, str], *streams: IO[bytes]) -> None:
        """streams: its stdin, stdout and stderr."""
        life, theirs = os.pipe()
        request = {
            "arguments": [os.fsdecode(argument) for argument in arguments],
            "environment": dict(environment),
            "folder": os.getcwd(),
        }
        try:
            self.pid = _call_server(json.dumps(request), *(stream.fileno() for stream in streams), theirs)
        finally:
            os.close(theirs)
        self._exit_pipe = open(life, "rb", buffering=0)  # noqa: SIM115 - ends when the process does
        self.returncode: int | None = None

    def wait(self, timeout_s: float | None = None) -> int:
        """Its exit code, less than 0 when a signal ended it. Raises subprocess.TimeoutExpired."""
        if self.returncode is None:
            if not select.select([self._exit_pipe], [], [], timeout_s)[0]:
                raise subprocess.TimeoutExpired(f"kvstore, process {self.pid}", timeout_s or 0)
            self.returncode = _call_server(str(self.pid))
            self._exit_pipe.close()
        return self.returncode

    def poll(self) -> int | None:
        """Its exit code, or None while it runs."""
        with suppress(subprocess.TimeoutExpired):
            self.wait(0)
        return self.returncode

    def send_signal(self, number: int) -> None:
        """Sends a signal, if it still runs."""
        if self.poll() is None:
            with suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def terminate(self) -> None:
        """SIGTERM."""
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        """SIGKILL."""
        self.send_signal(signal.SIGKILL)


def _call_server(request: str, *files: int) -> int:
    """What the server of forks answers."""
    with _server_lock:
        server = _server()
        socket.send_fds(server, [request.encode()], files)
        return int(server.recv(REPLY_BYTES_MAX))


@cache
def _server() -> socket.socket:
    """The socket of our own server, which ends with us."""
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    program = [sys.executable, "-P", str(Path(__file__).with_name("fork_server.py"))]
    environment = os.environ | {"SSL_CERT_FILE": os.devnull}
    server = subprocess.Popen(program, stdin=theirs, stdout=subprocess.DEVNULL, env=environment)
    theirs.close()

    @atexit.register
    def end() -> None:
        ours.close()
        server.wait()

    return ours
