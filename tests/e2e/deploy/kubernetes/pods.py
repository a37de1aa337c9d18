"""Runs the pods of a manifest as local processes, with their state in one directory.

Three things are mapped. A mount path becomes a local directory, a DNS name becomes a file that dns/sitecustomize.py
reads, and a pod's IP address becomes a loopback address that no other test uses. The address 0.0.0.0 means all
addresses of the pod, so it becomes the pod's address too. Ports stay as the manifest gives them.
"""

from __future__ import annotations

import fcntl
import http.client
import json
import os
import re
import shutil
import signal
import ssl
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from contextlib import closing
from pathlib import Path
from typing import Any

DEFAULT_SECRET_MODE = 0o644


def expand(text: str, variables: Mapping[str, str]) -> str:
    """Replace `$(NAME)` and `$$` as Kubernetes does. Raise KeyError for a variable that is not defined yet."""
    return re.sub(r"\$\$|\$\((\w+)\)", lambda match: variables[match[1]] if match[1] else "$", text)


def container_environment(container: Mapping[str, Any], pod: str, namespace: str) -> dict[str, str]:
    """Return the variables that Kubernetes sets from the container's `env` list."""
    fields = {"metadata.name": pod, "metadata.namespace": namespace}
    variables: dict[str, str] = {}
    for entry in container["env"]:
        source = entry.get("valueFrom")
        variables[entry["name"]] = (
            fields[source["fieldRef"]["fieldPath"]] if source else expand(entry["value"], variables)
        )
    return variables


def write_atomically(file: Path, text: str) -> None:
    """Replace a file so that another process never reads a part of it."""
    file.parent.mkdir(parents=True, exist_ok=True)
    staged = file.with_name(f".{file.name}")
    staged.write_text(text)
    staged.replace(file)


class Namespace:
    """The objects, volumes and pods of one namespace."""

    def __init__(self, root: Path, name: str) -> None:
        self.root = root
        self.name = name
        self.directory = root / "namespaces" / name

    def store(self, resource: Mapping[str, Any]) -> None:
        """Create or replace an object. A Secret is also updated in the pods that mount it."""
        name = resource["metadata"]["name"]
        write_atomically(self.directory / resource["kind"] / name, json.dumps(resource))
        for volume in self.directory.glob(f"secret-volumes/{name}/*"):
            self._write_secret(name, volume)

    def load(self, kind: str, name: str) -> Any:
        """Return a stored object."""
        return json.loads((self.directory / kind / name).read_text())

    def services(self) -> list[Any]:
        """Return all stored Services."""
        return [self.load("Service", file.name) for file in self.directory.glob("Service/*")]

    def secret_volume(self, source: Mapping[str, Any]) -> Path:
        """Return a directory in which a Secret is mounted with the requested file mode."""
        mode = source.get("defaultMode", DEFAULT_SECRET_MODE)
        volume = self.directory / f"secret-volumes/{source['secretName']}/{mode:o}"
        if not volume.exists():
            volume.mkdir(parents=True)
            self._write_secret(source["secretName"], volume)
        return volume

    def _write_secret(self, name: str, volume: Path) -> None:
        """Write the files as the kubelet does: each is a link through `..data`, which is replaced in one step."""
        version = Path(tempfile.mkdtemp(prefix="..", dir=volume))
        files = self.load("Secret", name)["stringData"]
        for key, content in files.items():
            (version / key).write_text(content)
            (version / key).chmod(int(volume.name, 8))
        previous = (volume / "..data").resolve()
        (volume / "..data_tmp").symlink_to(version.name)
        (volume / "..data_tmp").replace(volume / "..data")
        for key in files:
            if not (volume / key).is_symlink():
                (volume / key).symlink_to(f"..data/{key}")
        if previous.name != "..data":
            shutil.rmtree(previous)

    def claim(self, name: str) -> Path:
        """Return the path of a persistent volume."""
        return self.directory / "claims" / name

    def pod(self, name: str) -> Pod:
        """Return a pod of a StatefulSet, which need not be running."""
        spec = self.load("StatefulSet", name.rpartition("-")[0])["spec"]
        return Pod(self, name, spec["template"]["spec"], spec["serviceName"])


class Pod:
    """A pod with one container. `subdomain` is the name of the headless Service that gives the pod a DNS name."""

    def __init__(self, namespace: Namespace, name: str, spec: Mapping[str, Any], subdomain: str = "") -> None:
        self.namespace = namespace
        self.name = name
        self._spec = spec
        (self._container,) = spec["containers"]
        self._subdomain = subdomain
        self._directory = namespace.directory / "pods" / name
        self._record = namespace.root / "dns" / f"{name}.{subdomain}.{namespace.name}.svc"
        self.log = namespace.root / f"{name}.log"

    @property
    def ip(self) -> str:
        """The pod's current IP address."""
        return (self._directory / "ip").read_text()

    def environment(self) -> dict[str, str]:
        """Return the container's environment, with local paths and addresses."""
        mounts = {mount["mountPath"]: self._volume(mount["name"]) for mount in self._container["volumeMounts"]}

        def localize(value: str) -> str:
            for path, directory in mounts.items():
                if Path(value).is_relative_to(path):
                    return str(directory / Path(value).relative_to(path))
            assert not value.startswith("/"), f"{value} is not in a volume"
            return value.replace("0.0.0.0", self.ip) if "0.0.0.0" in value else value

        variables = container_environment(self._container, self.name, self.namespace.name)
        return local_environment(self.namespace.root) | {name: localize(value) for name, value in variables.items()}

    def _volume(self, name: str) -> Path:
        volume = next((volume for volume in self._spec["volumes"] if volume["name"] == name), None)
        if volume and "secret" in volume:
            return self.namespace.secret_volume(volume["secret"])
        directory = self._directory / name if volume else self.namespace.claim(f"{name}-{self.name}")
        directory.mkdir(parents=True, exist_ok=True)
        return directory

    def start(self) -> None:
        """Start the container with a new IP address, and publish the pod's DNS records."""
        write_atomically(self._directory / "ip", _allocate_address(self.namespace.root))
        environment = self.environment()
        command = [expand(word, environment) for word in (*self._container["command"], *self._container["args"])]
        with self.log.open("ab") as log, (self._directory / "running").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)  # The process inherits the lock, and holds it until it exits.
            process = subprocess.Popen(
                command,
                env=environment,
                cwd=self._directory,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                pass_fds=[lock.fileno()],
            )
        (self._directory / "pid").write_text(str(process.pid))
        for service in self.namespace.services():
            name = service["metadata"]["name"]
            if name == self._subdomain and service["spec"].get("publishNotReadyAddresses"):
                write_atomically(self._record, self.ip)

    def is_running(self) -> bool:
        """Return whether the container's process exists."""
        with (self._directory / "running").open() as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError:
                return True
        return False

    def stop(self) -> None:
        """Send SIGTERM to the container's process, wait until it has exited, and remove the pod's DNS record."""
        if self.is_running():
            os.kill(int((self._directory / "pid").read_text()), signal.SIGTERM)
        with (self._directory / "running").open() as lock:
            fcntl.flock(lock, fcntl.LOCK_SH)
        self._record.unlink(missing_ok=True)
        shutil.rmtree(self._directory)

    def passes(self, probe: str) -> bool:
        """Send one of the container's probes as the kubelet does: to the pod's IP address, trusting any certificate."""
        request = self._container[probe]["httpGet"]
        assert request["scheme"] == "HTTPS"
        port = next(port["containerPort"] for port in self._container["ports"] if port["name"] == request["port"])
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        tls.check_hostname = False
        tls.verify_mode = ssl.CERT_NONE
        timeout_s = self._container[probe]["timeoutSeconds"]
        try:
            with closing(http.client.HTTPSConnection(self.ip, port, timeout=timeout_s, context=tls)) as connection:
                connection.request("GET", request["path"], headers={"User-Agent": "kube-probe", "Accept": "*/*"})
                return 200 <= connection.getresponse().status < 400
        except (OSError, http.client.HTTPException):
            return False


def local_environment(root: Path) -> dict[str, str]:
    """Return the variables with which a process finds the `kvstore` command and the cluster's DNS records."""
    return {
        "PATH": f"{root / 'bin'}:{Path(sys.executable).parent}:{os.defpath}",
        "PYTHONPATH": str(Path(__file__).with_name("dns")),
        "LOCAL_KUBERNETES": str(root),
        "SSL_CERT_FILE": os.devnull,  # Loading the system's CA certificates would slow down every start.
    }


def _allocate_address(root: Path) -> str:
    file = root / "last-address"
    network, _, host = file.read_text().rpartition(".")
    address = f"{network}.{int(host) + 1}"
    file.write_text(address)
    return address
