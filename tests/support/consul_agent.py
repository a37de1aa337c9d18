"""Starts a real Consul agent, or a cluster of them."""

import json
import os
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Self

from tests.support.cluster_harness import wait_until
from tests.support.consul_gateway import ConsulApi
from tests.support.ports import PortBlock
from tests.support.requirements import require_program

NODE_NAME = "test-node"


class ConsulAgent(ConsulApi):
    """A real Consul server for use in a `with` block. It listens only on loopback.

    By default it runs alone and keeps its data in memory. With `settings`, it writes to disk.
    """

    def __init__(self, directory: Path, **settings: object) -> None:
        self._settings = settings
        self._program = require_program("consul")
        self._directory = directory
        self._ports = PortBlock()
        super().__init__(self._ports.base)

    def __enter__(self) -> Self:
        self._directory.mkdir(parents=True, exist_ok=True)
        config = self._directory / "consul.json"
        config.write_text(json.dumps(self._config()))
        environment = {name: value for name, value in os.environ.items() if not name.startswith("CONSUL_")}
        with (self._directory / "consul.log").open("wb") as log:
            self._process = subprocess.Popen(
                [self._program, "agent", "-server" if self._settings else "-dev", f"-config-file={config}"],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=environment | {"CHECKPOINT_DISABLE": "1"},
            )
        try:
            wait_until(self._is_ready, "Consul to register its node")
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self._process.kill()
        self._process.wait()
        self._ports.release()

    def _is_ready(self) -> bool:
        """Return True once the node's health check passes, because Consul refuses to create sessions before that."""
        assert self._process.poll() is None, f"Consul has exited:\n{(self._directory / 'consul.log').read_text()}"
        with suppress(OSError):
            response = self.get(f"health/node/{self._config()['node_name']}")
            return response.status == 200 and any(check["Status"] == "passing" for check in response.json())
        return False

    def _config(self) -> dict[str, object]:
        disabled = dict.fromkeys(("dns", "grpc", "https", "serf_wan"), -1)
        return {
            "node_name": NODE_NAME,
            "bind_addr": "127.0.0.1",
            "client_addr": "127.0.0.1",
            "ports": {"http": self.port, "server": self.port + 1, "serf_lan": self.port + 2, **disabled},
            "connect": {"enabled": False},
            "disable_update_check": True,
            "log_level": "warn",
            **self._settings,
        }


@contextmanager
def consul_cluster(directory: Path) -> Iterator[list[ConsulApi]]:
    """Start three Consul servers that write to disk."""
    with ExitStack() as stack:
        servers: list[ConsulApi] = []
        for name in ("c1", "c2", "c3"):
            role = {"retry_join": [f"127.0.0.1:{servers[0].port + 2}"]} if servers else {"bootstrap": True}
            agent = ConsulAgent(directory / name, node_name=name, data_dir=str(directory / name / "data"), **role)
            servers.append(stack.enter_context(agent))
        wait_until(lambda: len(servers[0].get("status/peers").json()) == 3, "all Consul servers to vote")
        yield servers
