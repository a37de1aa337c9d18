"""Drives Vault servers that keep their data and their leader lock in Consul or in a gateway."""

import json
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

from tests.e2e.consul.programs.deployment import program_environment, running
from tests.support.cluster_harness import wait_until
from tests.support.consul_gateway import TIMEOUT_S, ConsulApi
from tests.support.ports import PortBlock


class VaultServer:
    """One Vault process with default settings. It listens on `port` and on the next port."""

    def __init__(self, program: str, consul: str, port: int, directory: Path, stack: ExitStack) -> None:
        self.log = directory / f"vault-{port}.log"
        self.token = ""
        self._api = ConsulApi(port)  # Vault's API has the same form as Consul's.
        configuration = {
            "storage": {"consul": {"address": consul, "path": "apps/vault/"}},
            "listener": {"tcp": {"address": f"127.0.0.1:{port}", "tls_disable": True}},
            "api_addr": f"http://127.0.0.1:{port}",
            "disable_mlock": True,
        }
        file = self.log.with_suffix(".json")
        file.write_text(json.dumps(configuration))
        command = [program, "server", f"-config={file}"]
        self.process = stack.enter_context(running(command, program_environment(directory), self.log))

    def call(self, method: str, path: str, body: Any = None) -> Any:
        """Send a request that must succeed, and return the parsed body if there is one."""
        response = self._api.send(method, path, body, {"X-Vault-Token": self.token})
        return None if response.status == 204 else response.json()

    def wait_until(self, state: str) -> None:
        status = {"active": 200, "standby": 429, "uninitialized": 501, "sealed": 503}[state]

        def has_state() -> bool:
            assert self.process.poll() is None, "Vault has exited"
            with suppress(ConnectionError):
                return self._api.get("sys/health").status == status
            return False

        wait_until(has_state, f"Vault to be {state}", TIMEOUT_S)

    def write_secrets(self, folder: str, callers: int, each: int) -> float:
        """Write the secrets FOLDER/CALLER-NUMBER, each with its name as its value. Return the writes per second."""

        def write(caller: int) -> None:
            for number in range(each):
                self.call("PUT", f"secret/{folder}/{caller}-{number}", {"value": f"{caller}-{number}"})

        started = time.monotonic()
        with ThreadPoolExecutor(callers) as threads:
            list(threads.map(write, range(callers)))
        return callers * each / (time.monotonic() - started)

    def take_over_from(self, active: VaultServer) -> float:
        """Kill the active server, and return the seconds until this one is active."""
        active.process.kill()
        started = time.monotonic()
        self.wait_until("active")
        return time.monotonic() - started


@contextmanager
def running_vault(program: str, addresses: Sequence[str], directory: Path) -> Iterator[list[VaultServer]]:
    """Start one unsealed server on each Consul address. The first is active, and has a secrets engine at secret/."""
    with ExitStack() as stack:
        ports = PortBlock()
        stack.callback(ports.release)
        servers = [
            VaultServer(program, address, ports.base + 2 * number, directory, stack)
            for number, address in enumerate(addresses)
        ]
        servers[0].wait_until("uninitialized")
        keys = servers[0].call("PUT", "sys/init", {"secret_shares": 1, "secret_threshold": 1})
        for server in servers:
            server.token = keys["root_token"]
            server.wait_until("sealed")
            server.call("PUT", "sys/unseal", {"key": keys["keys"][0]})
            server.wait_until("active" if server is servers[0] else "standby")
        servers[0].call("POST", "sys/mounts/secret", {"type": "kv"})
        yield servers
