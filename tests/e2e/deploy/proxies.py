"""A real nginx or HAProxy on loopback, run from the samples in deploy/proxies/."""

from __future__ import annotations

import getpass
import os
import shutil
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from kvstore.tls.authority import Authority
from tests.e2e.deploy.production_guide import ADDRESSES, filled_in
from tests.support.cluster_harness import wait_until
from tests.support.deployment_files import DEPLOY
from tests.support.ports import PortBlock

AROUND_NGINX = """
daemon off; master_process off; user %s; pid pid; events {}
http {
    access_log log;
    gzip on; gzip_types *; gzip_min_length 1;
    client_body_temp_path t; proxy_temp_path t; fastcgi_temp_path t; uwsgi_temp_path t; scgi_temp_path t;
    include sample;
}
"""
UNPRIVILEGED_HAPROXY = {"user haproxy": "nbthread 1", "group haproxy": "", "maxconn 4096": "maxconn 100"}


@contextmanager
def running(name: str, node: str, authority: Authority, folder: Path) -> Iterator[int]:
    """Its port. The one node stands for all three; the requests that the proxy saw are in folder/log."""
    program = shutil.which(name, path=f"{os.environ['PATH']}:/usr/sbin")
    if program is None:
        pytest.skip(f"there is no {name} here (apt-get install {name})")
    ports = PortBlock()
    issued = authority.node("proxy")
    shutil.copy(issued.key, f"{issued.cert}.key")
    own = {f"{address}:7001": node for address in ADDRESSES} | UNPRIVILEGED_HAPROXY
    own |= {"*:443": f"127.0.0.1:{ports.base}", f"/etc/{name}/kvstore": str(authority.cert.parent)}
    own |= {"verifyhost n2": "disabled", "verifyhost n3": "disabled", "500ms": "1h pool-purge-delay 1h"}
    (sample,) = DEPLOY.glob(f"proxies/{name}.*")
    (folder / "sample").write_text(filled_in(sample.read_text("utf-8"), own))
    (folder / "main").write_text(AROUND_NGINX % getpass.getuser())
    arguments = {"nginx": ["-p", str(folder), "-c", "main", "-e", "stderr"], "haproxy": ["-f", "sample"]}[name]

    def listens() -> bool:
        assert process.poll() is None, f"{name} has ended"
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", ports.base)) == 0

    with (folder / "log").open("ab") as log, subprocess.Popen([program, *arguments], cwd=folder, stdout=log) as process:
        try:
            wait_until(listens, f"{name} to listen")
            yield ports.base
        finally:
            process.kill()
            ports.release()
