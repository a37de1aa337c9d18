"""Runs a `kvstore` command in a process that is forked from fork_server.py, so that it skips the slow imports.

The tests start hundreds of processes. A forked process has its own arguments, environment and files, and can be killed
and waited for like any other. Tests of the program's startup use the subprocess module instead.
"""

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
from typing import IO, Any

REPLY_BYTES_MAX = 100
_server_lock = threading.Lock()


class ForkedProcess:
    """A forked `kvstore` process, with the most common methods of subprocess.Popen."""

    def __init__(self, arguments: Sequence[str | bytes], environment: Mapping[str, str], *streams: IO[bytes]) -> None:
        """Start the process. `streams` are its standard input, standard output and standard error."""
        read_end, write_end = os.pipe()
        request = {
            "arguments": [os.fsdecode(argument) for argument in arguments],
            "environment": dict(environment),
            "directory": os.getcwd(),
        }
        try:
            self.pid = _call_server(json.dumps(request), *(stream.fileno() for stream in streams), write_end)
        finally:
            os.close(write_end)
        self._exit_pipe = open(read_end, "rb", buffering=0)  # noqa: SIM115 - closed in wait()
        self.returncode: int | None = None
        self.processor_s = 0.0
        """The processor time that the process has used. Like `peak_bytes`, it is known after the exit."""
        self.peak_bytes = 0

    def wait(self, timeout_s: float | None = None) -> int:
        """Wait for the exit code, which is negative after a fatal signal, or raise subprocess.TimeoutExpired."""
        if self.returncode is None:
            if not select.select([self._exit_pipe], [], [], timeout_s)[0]:
                raise subprocess.TimeoutExpired(f"kvstore, process {self.pid}", timeout_s or 0)
            self.returncode, self.processor_s, self.peak_bytes = _call_server(str(self.pid))
            self._exit_pipe.close()
        return self.returncode

    def poll(self) -> int | None:
        """Return the exit code, or None if the process is still running."""
        with suppress(subprocess.TimeoutExpired):
            self.wait(0)
        return self.returncode

    def send_signal(self, number: int) -> None:
        """Send a signal to the process if it is still running."""
        if self.poll() is None:
            with suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def terminate(self) -> None:
        """Send SIGTERM to the process."""
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        """Send SIGKILL to the process."""
        self.send_signal(signal.SIGKILL)


def _call_server(request: str, *files: int) -> Any:
    """Send a request and file descriptors to the fork server, and return its reply."""
    with _server_lock:
        server = _server()
        socket.send_fds(server, [request.encode()], files)
        return json.loads(server.recv(REPLY_BYTES_MAX))


@cache
def _server() -> socket.socket:
    """Start the fork server on first use, and return its socket. The server exits when this process does."""
    client_end, server_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    program = [sys.executable, "-P", str(Path(__file__).with_name("fork_server.py"))]
    environment = os.environ | {"SSL_CERT_FILE": os.devnull}
    server = subprocess.Popen(program, stdin=server_end, stdout=subprocess.DEVNULL, env=environment)
    server_end.close()

    @atexit.register
    def stop_server() -> None:
        client_end.close()
        server.wait()

    return client_end
