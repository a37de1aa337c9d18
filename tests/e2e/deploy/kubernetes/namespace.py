"""A temporary namespace on the Kubernetes cluster that the user has named."""

import json
import os
import secrets
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.support.cluster_harness import clean_environment

USAGE = "make kubernetes-test CONTEXT=NAME IMAGE=REGISTRY/kvstore:TAG"


class Namespace:
    """Runs kubectl in a namespace with a random name, which the guide's commands create."""

    def __init__(self, directory: Path) -> None:
        """Fail, before any request to a cluster, unless the user has named an image and the current context."""
        context, self.image = (os.environ.get(f"KUBERNETES_TEST_{name}", "") for name in ("CONTEXT", "IMAGE"))
        if not context or not self.image:
            pytest.fail(f"Missing CONTEXT or IMAGE. This test drains machines, so name a test cluster: {USAGE}", False)
        self.name = f"kvstore-test-{secrets.token_hex(4)}"
        self.cordoned: set[str] = set()
        """The machines that the test may have cordoned."""
        path = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
        self.environment = clean_environment(certificates=True, PATH=path, IMAGE=self.image)
        if (current := self.kubectl("config", "current-context").strip()) != context:
            pytest.fail(f"Wrong context: kubectl uses {current!r}, not {context!r}. Nothing was changed.", False)
        # The first file in KUBECONFIG wins, so `kubectl config use-context` in another shell cannot redirect the test.
        pinned = directory / "context.json"
        pinned.write_text(json.dumps({"apiVersion": "v1", "kind": "Config", "current-context": context}))
        files = os.environ.get("KUBECONFIG") or Path.home() / ".kube/config"
        self.environment["KUBECONFIG"] = f"{pinned}{os.pathsep}{files}"

    def command(self, *arguments: str) -> list[str]:
        return ["kubectl", "-n", self.name, *arguments]

    def run(self, *arguments: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        """Run a kubectl command that may fail."""
        return subprocess.run(
            self.command(*arguments), input=stdin, env=self.environment, capture_output=True, text=True, check=False
        )

    def kubectl(self, *arguments: str, stdin: str = "") -> str:
        """Run a kubectl command that must succeed, and return its output."""
        result = self.run(*arguments, stdin=stdin)
        assert result.returncode == 0, result.stderr
        return result.stdout

    def get(self, *arguments: str) -> Any:
        return json.loads(self.kubectl("get", *arguments, "-o", "json"))

    def print_diagnostics(self) -> None:
        """Print the pods and the end of their logs, which are deleted with the namespace."""
        print(self.run("get", "pods,pvc", "-o", "wide").stdout)
        print(self.run("logs", "-l", "app.kubernetes.io/name=kvstore", "--prefix", "--tail=100").stdout)

    def remove(self) -> None:
        """Uncordon the drained machines and delete the namespace. Try every step, even if one fails."""
        results = [self.run("uncordon", machine) for machine in self.cordoned]
        results.append(self.run("delete", "namespace", self.name, "--ignore-not-found", "--timeout=5m"))
        print(*(result.stdout for result in results), sep="", end="")
        assert not [result.stderr for result in results if result.returncode]
