"""A worker process that repeatedly takes a lock, reads a counter, and writes the next value with its fencing token.

    python -m tests.e2e.cluster.lock_worker LOG LOCK KEY TTL READS ADDRESS...

READS is `unfenced` or `fenced`. A fenced read carries the fencing token, so no earlier lock holder can write after it.

The worker runs until its standard input closes. It logs each event to LOG as a line of JSON before it sends the next
request, so the log of a killed worker lacks at most the last step. If a file with the name of LOG and the suffix
`.pause` exists, the worker pauses itself with SIGSTOP between the read and the write, until it receives SIGCONT.
"""

import json
import os
import random
import select
import signal
import sys
import time
from pathlib import Path
from typing import Any
from urllib.parse import quote

from tests.support.http_client import JSON, Client, HttpResponse, NoResponse

WAIT = "20s"


class LockWorker:
    """The lock, read and write loop of one worker process."""

    def __init__(self, log: Path, lock: str, key: str, ttl: str, reads: str, addresses: list[str]) -> None:
        self._log = log.open("a", buffering=1)
        self._pause = log.with_suffix(".pause")
        self._lock = lock
        self._key = key
        self._ttl = ttl
        self._reads_fenced = reads == "fenced"
        self._clients = [Client(address) for address in addresses]
        self._node_index = os.getpid() % len(addresses)
        self._name = f"w{os.getpid()}"

    def run(self) -> None:
        """Run critical sections until standard input closes."""
        while not select.select([sys.stdin], [], [], 0)[0]:
            self._run_critical_section()
        self.log_event("done")

    def log_event(self, kind: str, **more: Any) -> None:
        """Append one event to the log."""
        self._log.write(json.dumps({"kind": kind, "at": time.monotonic(), "pid": os.getpid(), **more}) + "\n")

    def _call(
        self, method: str, path: str, body: bytes | None = None, headers: dict[str, str] | None = None
    ) -> HttpResponse:
        """Send a request to the current node. If that node does not respond, use the next node for later requests."""
        try:
            return self._clients[self._node_index].call(method, path, body, headers)
        except NoResponse:
            self._node_index = (self._node_index + 1) % len(self._clients)
            raise

    def _run_critical_section(self) -> None:
        path = "/v1/locks/" + quote(self._lock, safe="")
        lock_request = json.dumps({"owner": self._name, "ttl": self._ttl, "wait": WAIT}).encode()
        try:
            response = self._call("POST", path, lock_request, JSON)
        except NoResponse:
            self.log_event("no-lock")
            return
        if response.status != 201:
            self.log_event("no-lock", status=response.status)
            self._node_index = (self._node_index + 1) % len(self._clients)
            time.sleep(random.random() / 20)  # Avoids a busy loop while the cluster has no quorum.
            return
        grant = response.json()
        self.log_event("granted", fence=grant["fence"])
        try:
            self._increment(grant["fence"])
        finally:
            self._release(path, grant["token"])

    def _increment(self, fence: int) -> None:
        fenced = {"KV-Fence": f"{quote(self._lock, safe='')}={fence}"}
        try:
            found = self._call("GET", f"/v1/kv/{self._key}", headers=fenced if self._reads_fenced else None)
        except NoResponse:
            return
        if found.status not in (200, 404):
            return
        value = int(found.body) + 1 if found.status == 200 else 1
        self.log_event("writes", fence=fence, value=value)
        if self._pause.exists():
            self._pause.unlink()
            os.kill(os.getpid(), signal.SIGSTOP)
        try:
            written = self._call("PUT", f"/v1/kv/{self._key}", str(value).encode(), fenced)
        except NoResponse as error:
            self.log_event("unknown" if error.sent else "rejected", fence=fence, value=value)
            return
        if written.status == 200:
            self.log_event("written", fence=fence, value=value)
        else:
            problem = written.json()
            kind = "unknown" if problem["outcome"] == "unknown" else "rejected"
            self.log_event(kind, fence=fence, value=value, code=problem["code"])

    def _release(self, path: str, token: str) -> None:
        try:
            self._call("DELETE", path, headers={"KV-Lock-Token": token})
        except NoResponse:
            self.log_event("release-lost")


if __name__ == "__main__":
    _, log, lock, key, ttl, reads, *addresses = sys.argv
    LockWorker(Path(log), lock, key, ttl, reads, addresses).run()
