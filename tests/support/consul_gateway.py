"""Runs `kvstore consul` as a separate process, and sends requests to it or to a real Consul agent."""

import http.client
import json
import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from tempfile import NamedTemporaryFile, TemporaryFile
from typing import IO, Any, Self

from tests.support.cluster_harness import clean_environment, wait_until
from tests.support.forked import ForkedProcess

TIMEOUT_S = 120.0
CALLER_TOKEN = "the-token-that-callers-must-send"


@dataclass(frozen=True)
class ConsulResponse:
    """The status, the headers and the body of a response."""

    status: int
    headers: http.client.HTTPMessage
    body: bytes

    @property
    def index(self) -> int:
        """The value of the X-Consul-Index header."""
        return int(self.headers["X-Consul-Index"])

    def json(self) -> Any:
        """Assert that the request succeeded, and parse the body."""
        assert self.status == 200, (self.status, self.body)
        return json.loads(self.body)


class ConsulApi:
    """Sends requests to Consul's HTTP API on a loopback port. Each request has its own connection."""

    def __init__(self, port: int) -> None:
        self.port = port

    def send(self, method: str, path: str, body: Any = None, headers: Mapping[str, str] = {}) -> ConsulResponse:
        """Send a request to a path below /v1/. A list or a dictionary is sent as JSON."""
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=TIMEOUT_S)
        try:
            connection.request(
                method, f"/v1/{path}", json.dumps(body) if isinstance(body, list | dict) else body, headers
            )
            response = connection.getresponse()
            return ConsulResponse(response.status, response.headers, response.read())
        finally:
            connection.close()

    def get(self, path: str) -> ConsulResponse:
        """Send a GET request."""
        return self.send("GET", path)

    def put(self, path: str, body: Any = None) -> Any:
        """Send a PUT request that must succeed, and return the parsed body."""
        return self.send("PUT", path, body).json()

    def entry(self, key: str) -> dict[str, Any] | None:
        """Return the JSON object of a key, or None if the key does not exist."""
        response = self.get(f"kv/{key}")
        return None if response.status == 404 else response.json()[0]

    def new_session(self, **fields: Any) -> str:
        """Create a session and return its id. By default the session has no lock-delay and does not expire."""
        return self.put("session/create", {"LockDelay": "0s", **fields})["ID"]


class GatewayProcess(ConsulApi):
    """A gateway process, which listens on a free loopback port unless the flags have `--listen`."""

    def __init__(self, endpoints: Sequence[str], *flags: str, **variables: str) -> None:
        """Start the gateway, and wait until it listens. `variables` are added to its environment.

        The gateway's timeout is long, so that a stall of the machine fails no test. A flag can shorten it.
        """
        self._log = TemporaryFile()  # noqa: SIM115 - closed in close()
        arguments = [
            "consul",
            "--endpoints",
            ",".join(endpoints),
            "--listen",
            "127.0.0.1:0",
            "--timeout",
            "60s",
            *flags,
        ]
        with open(os.devnull, "rb") as stdin:
            self.process = self._start(arguments, clean_environment(**variables), stdin, self._log)
        wait_until(lambda: self._announced_port() or self.process.poll() is not None, "the gateway listens")
        assert self._announced_port(), self.log()
        super().__init__(self._announced_port())

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def log(self) -> str:
        """Return what the gateway has printed."""
        return os.pread(self._log.fileno(), 1 << 20, 0).decode()

    def kill(self) -> None:
        """Kill the gateway, and wait until it is gone."""
        self.process.kill()
        self.process.wait()

    def close(self) -> None:
        """Kill the gateway, and assert that it has logged no unexpected exception."""
        self.kill()
        log = self.log()
        self._log.close()
        assert "Traceback" not in log, log

    def _start(self, arguments: list[str], environment: dict[str, str], stdin: IO[bytes], log: IO[bytes]) -> Any:
        return ForkedProcess(arguments, environment, stdin, log, log)

    def _announced_port(self) -> int:
        match = re.search(r"serving Consul's key-value API on \S+:(\d+)\n", self.log())
        return int(match[1]) if match else 0


class GuardedGateway(GatewayProcess):
    """A gateway that requires CALLER_TOKEN, as one with credentials must. Its methods send that token."""

    def __init__(self, endpoints: Sequence[str], *flags: str, **variables: str) -> None:
        with NamedTemporaryFile("w") as file:
            print(CALLER_TOKEN, file=file, flush=True)
            super().__init__(endpoints, f"--caller-token-file={file.name}", *flags, **variables)

    def send(self, method: str, path: str, body: Any = None, headers: Mapping[str, str] = {}) -> ConsulResponse:
        return super().send(method, path, body, {"X-Consul-Token": CALLER_TOKEN, **headers})
