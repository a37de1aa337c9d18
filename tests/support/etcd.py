"""Starts a real etcd cluster on free ports, and lets tests kill, pause and restart its members."""

import json
import os
import signal
import subprocess
import time
from base64 import b64encode
from collections.abc import Mapping, Sequence
from contextlib import suppress
from http import HTTPStatus
from pathlib import Path
from typing import Any, Self
from urllib.error import HTTPError
from urllib.request import ProxyHandler, build_opener

import orjson
import pytest

from tests.support.ports import BLOCK, PortBlock
from tests.support.requirements import require_program

READY_TIMEOUT_S = 60.0


def to_base64(text: str) -> str:
    """Encode a key or a value for etcd's JSON gateway. Each character of the text stands for one byte."""
    return b64encode(text.encode("latin-1")).decode()


def tenant_permissions(user: str, prefix: str) -> dict[str, str]:
    """Return the permissions that docs/guides/backends.md gives to an application."""
    records = [f"{kind}/{prefix}" for kind in ("note", "fences", "lock", "held", "vote")]
    records += [f"user/{user}/", "deleted", "retired", "format", "copy-marks"]
    writable = [prefix, *(f"__kvstore/{record}" for record in records)]
    return dict.fromkeys(writable, "READWRITE") | {"__kvstore/copy-promotion": "READ"}


class EtcdCluster:
    """An etcd cluster for use in a `with` block, with members numbered from 0."""

    def __init__(self, directory: Path, size: int = 3, flags: Sequence[str] = ()) -> None:
        """Reserve ports for `size` members. Each member gets `flags` after its default flags."""
        require_program("etcd")
        self._directory = directory
        self._flags = flags
        self._ports = PortBlock()
        self._processes: dict[int, subprocess.Popen[bytes]] = {}
        self.members = range(size)
        self.hosts = [f"127.0.0.1:{self._ports.base + member}" for member in self.members]
        self.address = "etcd://" + ",".join(self.hosts)

    def __enter__(self) -> Self:
        self._directory.mkdir(parents=True, exist_ok=True)
        try:
            self.start(*self.members)
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.kill(*self._processes)
        self._ports.release()

    def start(self, *members: int) -> None:
        """Start the members on their existing data, and wait until they are healthy."""
        for member in members:
            with (self._directory / f"m{member}.log").open("ab") as log:
                self._processes[member] = subprocess.Popen(self._command(member), stdout=log, stderr=log)
        self._wait_for(*members)

    def kill(self, *members: int) -> None:
        """Crash the members with SIGKILL."""
        for process in map(self._processes.pop, members):
            process.kill()
            process.wait()

    def restart(self, *members: int) -> None:
        """Kill the given members if they are running, and start them again."""
        self.kill(*self._processes.keys() & set(members))
        self.start(*members)

    def pause(self, member: int) -> None:
        """Pause a member with SIGSTOP, so that it accepts connections but does not respond."""
        self._processes[member].send_signal(signal.SIGSTOP)
        os.waitpid(self._processes[member].pid, os.WUNTRACED)

    def resume(self, member: int) -> None:
        """Resume a paused member, and wait until it is healthy."""
        self._processes[member].send_signal(signal.SIGCONT)
        self._wait_for(member)

    def leader(self) -> int:
        """Return the number of the leader. No member may be paused during this call."""
        while True:  # On a busy machine, an election can happen at any time.
            self._wait_for(*self._processes)
            for member in self._processes:
                status = self.call("maintenance/status", member=member)
                if status.get("leader") == status["header"]["member_id"]:
                    return member

    def call(self, call: str, /, member: int = 0, **request: Any) -> Any:
        """Call a method of etcd's JSON gateway, such as `kv/range`. Retry once if a leader election interferes."""
        try:
            return self._fetch(member, f"v3/{call}", orjson.dumps(request))
        except HTTPError as error:
            error.close()
            if error.code != HTTPStatus.SERVICE_UNAVAILABLE:
                raise
        self._wait_for(member)
        return self._fetch(member, f"v3/{call}", orjson.dumps(request))

    def add_user(self, name: str, permissions: Mapping[str, str]) -> str:
        """Add a user with READ or READWRITE on each prefix, and return the address with which it logs in."""
        self.call("auth/user/add", name=name, password="secret", options={})  # Early releases of 3.4 need the options.
        self.call("auth/role/add", name=name)
        self.call("auth/user/grant", user=name, role=name)
        for prefix, kind in permissions.items():
            end = prefix[:-1] + chr(ord(prefix[-1]) + 1)
            self.call(
                "auth/role/grant",
                name=name,
                perm={"permType": kind, "key": to_base64(prefix), "range_end": to_base64(end)},
            )
        return self.address.replace("://", f"://{name}:secret@")

    def enable_auth(self) -> None:
        """Require a login from now on. call() does not log in, so it stops working."""
        self.add_user("root", {})
        self.call("auth/enable")

    def _fetch(self, member: int, path: str, body: bytes | None = None) -> Any:
        with build_opener(ProxyHandler({})).open(f"http://{self.hosts[member]}/{path}", body, 10) as response:
            return orjson.loads(response.read())

    def _wait_for(self, *members: int) -> None:
        deadline = time.monotonic() + READY_TIMEOUT_S
        for member in members:
            while not self._is_healthy(member):
                if self._processes[member].poll() is not None or time.monotonic() > deadline:
                    pytest.fail(
                        f"etcd did not become healthy:\n{(self._directory / f'm{member}.log').read_text()[-2000:]}"
                    )
                time.sleep(0.02)

    def _is_healthy(self, member: int) -> bool:
        with suppress(OSError):
            return bool(self._fetch(member, "health")["health"] == "true")
        return False

    def _command(self, member: int) -> list[str]:
        peers = [f"http://127.0.0.1:{self._ports.base + BLOCK // 2 + index}" for index in self.members]
        flags = {
            "name": f"m{member}",
            "data-dir": self._directory / f"m{member}",
            "listen-client-urls": f"http://{self.hosts[member]}",
            "advertise-client-urls": f"http://{self.hosts[member]}",
            "listen-peer-urls": peers[member],
            "initial-advertise-peer-urls": peers[member],
            "initial-cluster": ",".join(f"m{index}={peer}" for index, peer in enumerate(peers)),
            "heartbeat-interval": 50,
            "election-timeout": 500,  # This allows leases as short as one second.
            "pre-vote": "true",
        }
        return ["etcd", *(f"--{name}={value}" for name, value in flags.items()), *self._flags]


def put_with_long_lease(etcd: EtcdCluster, *keys: str, expires_in: float = -1) -> str:
    """Store the value 7 as a client does, but with a lease that outlasts its expiry time. Return its version."""
    lease = etcd.call("lease/grant", TTL=9_000)["ID"]
    metadata = json.dumps({"content_type": "a/b", "expires_at_ms": int((time.time() + expires_in) * 1000)})
    pairs = [pair for key in keys for pair in ((key, "7"), (f"__kvstore/note/{key}", metadata))]
    puts = [{"request_put": {"key": to_base64(key), "value": to_base64(value), "lease": lease}} for key, value in pairs]
    return f"{int(etcd.call('kv/txn', success=puts)['header']['revision']):016x}"
