"""Runs application.py in a pod, and checks the outcome of its writes."""

import json
import subprocess
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import yaml

from tests.e2e.deploy.kubernetes.application import WRITERS
from tests.e2e.deploy.kubernetes.guide import blocks
from tests.e2e.deploy.kubernetes.namespace import Namespace
from tests.support.cluster_harness import wait_until

_EXEC = ("exec", "-i", "app", "--", "python", "-c", Path(__file__).with_name("application.py").read_text("utf-8"))


def start_application_pod(namespace: Namespace) -> None:
    """Start an idle pod from the guide's pod template."""
    (template,) = blocks("Connect an application", "yaml")
    spec = yaml.safe_load(template.replace(".kvstore.svc", f".{namespace.name}.svc"))
    spec["containers"][0] |= {"image": namespace.image, "command": ["sleep", "infinity"]}
    spec["terminationGracePeriodSeconds"] = 1
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "app"}, "spec": spec}
    namespace.kubectl("create", "-f", "-", stdin=json.dumps(pod))
    namespace.kubectl("wait", "--for=condition=Ready", "pod/app", "--timeout=5m")


def served_certificate(namespace: Namespace, host: str) -> str:
    """Return the certificate that the application gets from a host. Fail unless it is valid for that name."""
    return json.loads(namespace.kubectl(*_EXEC, "certificate", host))


def missing_keys(namespace: Namespace, keys: list[str]) -> list[str]:
    """Return those of the keys that do not have the value that the load has written."""
    assert keys
    return json.loads(namespace.kubectl(*_EXEC, "missing", stdin=json.dumps(keys)))


class Load:
    """Strong writes through one Python client with its default timeout, until close() is called."""

    def __init__(self, namespace: Namespace) -> None:
        self._namespace = namespace
        self._writes: list[dict[str, Any]] = []
        self._process = subprocess.Popen(
            namespace.command(*_EXEC, "write"),
            env=namespace.environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self) -> None:
        for line in self._process.stdout:
            self._writes.append(json.loads(line))

    def acknowledged(self) -> list[str]:
        return [write["key"] for write in self._writes if not write["error"]]

    def wait_for_every_writer(self) -> None:
        """Wait until each writer has finished the write that it is sending now."""
        first = len(self._writes)
        wait_until(
            lambda: len({write["key"].rpartition("/")[0] for write in self._writes[first:]}) == WRITERS,
            "every writer to finish a write",
        )

    @contextmanager
    def checked(self, step: str) -> Iterator[None]:
        """Check after a step that no write has failed so far, and that no acknowledged write is lost."""
        print(f"\n=== {time.strftime('%X')} {step}")
        first = len(self._writes)
        self.wait_for_every_writer()
        yield
        self.wait_for_every_writer()
        seconds = [write["seconds"] for write in self._writes[first:]]
        print(f"=== {step}: {len(seconds)} writes, of which the slowest took {max(seconds):.2f} s")
        self.check()

    def check(self) -> None:
        keys = self.acknowledged()
        lost = missing_keys(self._namespace, keys)
        errors = [write["error"] for write in self._writes if write["error"]]
        print(f"=== In total: {len(keys)} acknowledged, {len(errors)} failed, {len(lost)} lost", *errors, sep="\n")
        assert not lost
        assert not errors

    def close(self) -> None:
        self._process.stdin.close()
        try:
            self._process.wait(60)
        finally:
            self._process.kill()
            self._reader.join()
            self._process.stdout.close()
