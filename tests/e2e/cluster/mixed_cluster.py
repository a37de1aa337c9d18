"""A cluster in which each node runs either the previous release or the current code."""

import atexit
import compileall
import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from contextlib import closing
from functools import cache, partial
from pathlib import Path
from typing import cast

from kvstore.tools.local.node_process import die_with_parent_hook
from tests.support.cluster_harness import ClusterHarness, clean_environment, wait_until
from tests.support.forked import ForkedProcess
from tests.support.http_client import JSON, Client, HttpResponse
from tests.support.repository import ROOT
from tests.support.requirements import cannot_run

PREVIOUS_RELEASE = "948b689"
"""The commit of release 0.7.0."""


class MixedCluster(ClusterHarness):
    """A cluster in which the nodes named in `old` start from the source of an older release. At first, all nodes do."""

    def __init__(
        self, directory: Path, source: Path, module: str = "cli", flags: Sequence[str] = (), nodes: int = 3
    ) -> None:
        super().__init__(directory, nodes, flags=flags)
        self._source = source
        self._module = module
        self.old = set(self.names)
        self.headers: dict[str, str] = {}
        """The headers that authenticate a request, if the nodes require a token."""

    def spawn(self, name: str) -> None:
        if name not in self.old:
            super().spawn(name)
            return
        with self._log(name).open("ab") as log:
            process = subprocess.Popen(
                [sys.executable, "-P", "-m", self._module, "serve", *self._arguments(name)],
                env=clean_environment(PYTHONPATH=str(self._source), **self.node_environment.get(name, {})),
                stdout=log,
                stderr=log,
                preexec_fn=die_with_parent_hook(os.getpid()),  # noqa: PLW1509 - it takes no lock
            )
        self._processes[name] = cast(ForkedProcess, process)

    def switch_release(self, name: str) -> None:
        """Restart the node, upgrading it if it ran the older release and downgrading it otherwise."""
        assert self.terminate(name) == 0
        self.old ^= {name}
        self.restart(name)
        for observer in self.names:
            with closing(Client(self.http_address(observer), self.tls)) as client:
                wait_until(partial(self._sees_all, client), f"{observer} to see all members")

    def _sees_all(self, client: Client) -> bool:
        members = client.call("GET", "/v1/cluster", None, self.headers).json()["members"]
        return all(member["state"] in ("self", "alive") for member in members)

    def call_cluster_api(self, method: str, endpoint: str, **body: object) -> HttpResponse:
        """Send a request for /v1/cluster/ENDPOINT to n1. The keyword arguments become the JSON body."""
        with closing(Client(self.http_address("n1"))) as client:
            content = json.dumps(body).encode() if body else None
            return client.call(method, f"/v1/cluster/{endpoint}", content, JSON)


def unpack_release(release: str, directory: Path) -> Path:
    """Unpack the source of a commit under the directory, and return its path."""
    return shutil.copytree(_compiled_release(release), directory / "release")


@cache
def _compiled_release(release: str) -> Path:
    """Compile a release once. Otherwise each node of each test would spend seconds on it."""
    git = ["git", "-C", str(ROOT)]
    try:
        subprocess.run([*git, "cat-file", "-e", f"{release}^{{commit}}"], check=True)
    except FileNotFoundError, subprocess.CalledProcessError:
        cannot_run(f"this clone does not have commit {release} (run `git fetch --unshallow`)")
    source = Path(tempfile.mkdtemp(prefix="kvstore-release-"))
    atexit.register(shutil.rmtree, source)
    packages = ["cli", "cluster", "kvstore", "loadtests", "storage"]
    archive = subprocess.check_output([*git, "archive", release, *packages])
    subprocess.run(["tar", "-x", "-C", str(source)], input=archive, check=True)
    compileall.compile_dir(source, quiet=1)
    return source
