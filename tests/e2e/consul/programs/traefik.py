"""Drives Traefik, which reads its routes from a gateway."""

import base64
import http.client
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from tests.e2e.consul.programs.deployment import Deployment, program_environment, running
from tests.support.cluster_harness import wait_until
from tests.support.consul_gateway import CALLER_TOKEN, TIMEOUT_S

ROOT_KEY = "apps/traefik"


def route_prefix(name: str) -> str:
    """Return the prefix of the keys of a route."""
    return f"{ROOT_KEY}/http/routers/{name}/"


def route_keys(name: str) -> dict[str, str]:
    """Return the keys and values that make Traefik respond to the path /NAME with status 200."""
    return {f"{route_prefix(name)}rule": f"Path(`/{name}`)", f"{route_prefix(name)}service": "ping@internal"}


class Traefik:
    """Changes the routes of a running Traefik, and waits until each change takes effect."""

    def __init__(self, deployment: Deployment, port: int) -> None:
        self._client = deployment.client
        self._gateway = deployment.gateways[1]  # Traefik itself uses the other gateway.
        self._port = port

    def put_through_gateway(self, name: str) -> None:
        """Add a route with a Consul transaction."""
        operations = [
            {"KV": {"Verb": "set", "Key": key, "Value": base64.b64encode(value.encode()).decode()}}
            for key, value in route_keys(name).items()
        ]
        self._gateway.put("txn", operations)
        self.wait_for(name, 200)

    def delete_through_gateway(self, name: str) -> None:
        """Remove a route with Consul's recursive delete."""
        assert self._gateway.send("DELETE", f"kv/{route_prefix(name)}?recurse").json()
        self.wait_for(name, 404)

    def put_through_kvstore(self, name: str) -> None:
        """Add a route with kvstore's own API."""
        for key, value in route_keys(name).items():
            self._client.put(key, value)
        self.wait_for(name, 200)

    def delete_through_kvstore(self, name: str) -> None:
        """Remove a route with kvstore's own API."""
        for key in route_keys(name):
            self._client.delete(key)
        self.wait_for(name, 404)

    def wait_for(self, name: str, status: int) -> None:
        """Wait until Traefik responds to the path /NAME with this status."""
        wait_until(lambda: self.status(name) == status, f"Traefik to respond to /{name} with status {status}")

    def status(self, name: str) -> int | None:
        """Return the status of Traefik's response to the path /NAME, or None if Traefik does not listen yet."""
        with closing(http.client.HTTPConnection("127.0.0.1", self._port, timeout=TIMEOUT_S)) as connection:
            try:
                connection.request("GET", f"/{name}")
            except ConnectionRefusedError:
                return None
            return connection.getresponse().status


@contextmanager
def running_traefik(program: str, deployment: Deployment, port: int, directory: Path) -> Iterator[Traefik]:
    """Start Traefik with one permanent route, because it ignores a root key that has no keys below it."""
    for key, value in route_keys("permanent").items():
        deployment.client.put(key, value)
    configuration = directory / "traefik.yml"  # Without a named file, Traefik would look for one in /etc/traefik.
    configuration.write_text(f"""
global: {{checkNewVersion: false, sendAnonymousUsage: false}}
entryPoints: {{web: {{address: "127.0.0.1:{port}"}}}}
ping: {{manualRouting: true}}
providers:
  providersThrottleDuration: 10ms
  consul: {{endpoints: ["{deployment.addresses[0]}"], token: {CALLER_TOKEN}, rootKey: {ROOT_KEY}}}
""")
    with running([program, f"--configfile={configuration}"], program_environment(directory), directory / "traefik.log"):
        traefik = Traefik(deployment, port)
        traefik.wait_for("permanent", 200)
        yield traefik
        assert traefik.status("permanent") == 200
