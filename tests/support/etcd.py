"""A real etcd on free ports, whose members can be killed, paused and started again."""

from __future__ import annotations

import os
import shutil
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

READY_TIMEOUT_S = 60.0


def to_base64(text: str) -> str:
    """Encode a key or a value for the gateway. Each character stands for one byte."""
    return b64encode(text.encode("latin-1")).decode()


class EtcdCluster:
    """`with EtcdCluster(folder) as etcd`. Members are numbered from 0. Skips the test where etcd is not installed."""

    def __init__(self, folder: Path, size: int = 3, flags: Sequence[str] = ()) -> None:
        """flags: for each member, behind the usual ones."""
        if shutil.which("etcd") is None:
            pytest.skip("etcd is not installed (Debian: etcd-server)")
        self._directory = folder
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
        """Starts them with the data they had, and waits until they serve."""
        for member in members:
            with (self._directory / f"m{member}.log").open("ab") as log:
                self._processes[member] = subprocess.Popen(self._command(member), stdout=log, stderr=log)
        self._wait_for(*members)

    def kill(self, *members: int) -> None:
        """As a crash does."""
        for process in map(self._processes.pop, members):
            process.kill()
            process.wait()

    def restart(self, *members: int) -> None:
        """Kills those of them that run, and starts all of them."""
        self.kill(*self._processes.keys() & set(members))
        self.start(*members)

    def pause(self, member: int) -> None:
        """SIGSTOP: it takes connections and answers nothing."""
        self._processes[member].send_signal(signal.SIGSTOP)
        os.waitpid(self._processes[member].pid, os.WUNTRACED)

    def resume(self, member: int) -> None:
        """Lets it go on, and waits until it serves."""
        self._processes[member].send_signal(signal.SIGCONT)
        self._wait_for(member)

    def leader(self) -> int:
        """The member that leads. None may be paused."""
        while True:  # a busy machine may have them elect at any time
            self._wait_for(*self._processes)
            for member in self._processes:
                status = self.call("maintenance/status", member=member)
                if status.get("leader") == status["header"]["member_id"]:
                    return member

    def call(self, call: str, /, member: int = 0, **request: Any) -> Any:
        """A call of the JSON gateway, such as `kv/range`, as another program would make it: again after an election."""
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
        """Require a login from now on. ask() has none, so it no longer works."""
        self.add_user("root", {})
        self.call("auth/enable")

    def _fetch(self, member: int, path: str, body: bytes | None = None) -> Any:
        with build_opener(ProxyHandler({})).open(f"http://{self.hosts[member]}/{path}", body, 10) as answer:
            return orjson.loads(answer.read())

    def _wait_for(self, *members: int) -> None:
        deadline = time.monotonic() + READY_TIMEOUT_S
        for member in members:
            while not self._is_healthy(member):
                if self._processes[member].poll() is not None or time.monotonic() > deadline:
                    pytest.fail(f"etcd does not serve:\n{(self._directory / f'm{member}.log').read_text()[-2000:]}")
                time.sleep(0.02)

    def _is_healthy(self, member: int) -> bool:
        with suppress(OSError):
            return bool(self._fetch(member, "health")["health"] == "true")
        return False

    def _command(self, member: int) -> list[str]:
        peers = [f"http://127.0.0.1:{self._ports.base + BLOCK // 2 + one}" for one in self.members]
        flags = {
            "name": f"m{member}",
            "data-dir": self._directory / f"m{member}",
            "listen-client-urls": f"http://{self.hosts[member]}",
            "advertise-client-urls": f"http://{self.hosts[member]}",
            "listen-peer-urls": peers[member],
            "initial-advertise-peer-urls": peers[member],
            "initial-cluster": ",".join(f"m{one}={peer}" for one, peer in enumerate(peers)),
            "heartbeat-interval": 50,
            "election-timeout": 500,  # so the shortest lease is one second
            "pre-vote": "true",
        }
        return ["etcd", *(f"--{name}={value}" for name, value in flags.items()), *self._flags]
