"""Run a real nginx or HAProxy on the loopback interface, with the sample configuration from deploy/proxies/."""

import getpass
import shutil
import socket
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from kvstore.tls.authority import Authority
from tests.e2e.deploy.production_guide import ADDRESSES, substitute
from tests.support.cluster_harness import wait_until
from tests.support.deployment_files import DEPLOY
from tests.support.ports import PortBlock
from tests.support.requirements import require_program

NGINX_MAIN_CONFIG = """
daemon off; master_process off; user %s; pid pid; events {}
http {
    access_log log;
    gzip on; gzip_types *; gzip_min_length 1;
    client_body_temp_path t; proxy_temp_path t; fastcgi_temp_path t; uwsgi_temp_path t; scgi_temp_path t;
    include sample;
}
"""
UNPRIVILEGED_HAPROXY = {"user haproxy": "nbthread 1", "group haproxy": "", "maxconn 4096": "maxconn 100"}
WHOLE_PATHS = {"%HM %[var(txn.route)]": "%r", "$request_method $kvstore_route": "$request"}
"""The changes with which a sample logs whole request lines."""
BELOW_A_PATH = {"#path ": "", "location / {  # root only": "", "proxy_pass https://kvstore;  # root only": ""}
"""The changes with which a sample serves the nodes below /kvstore/."""


def single_node(node: str) -> dict[str, str]:
    """Return the changes with which one node stands in for all three nodes of a sample, and is checked only once."""
    changes = {"verifyhost n2": "disabled", "verifyhost n3": "disabled", "500ms": "1h pool-purge-delay 1h"}
    return changes | {f"{address}:7001": node for address in ADDRESSES}


@contextmanager
def running_proxy(name: str, changes: Mapping[str, str], authority: Authority, directory: Path) -> Iterator[int]:
    """Run the proxy and yield its port.

    `changes` replaces text in the sample, and must cover the nodes' addresses. The proxy logs its requests to the file
    `log` in `directory`.
    """
    program = require_program(name)
    ports = PortBlock()
    certificate = authority.node("proxy")
    shutil.copy(certificate.key, f"{certificate.cert}.key")
    replacements = {**changes, **UNPRIVILEGED_HAPROXY}
    replacements |= {"*:443": f"127.0.0.1:{ports.base}", f"/etc/{name}/kvstore": str(authority.cert.parent)}
    replacements["/var/log/nginx/kvstore.log"] = "log"
    (sample,) = DEPLOY.glob(f"proxies/{name}.*")
    (directory / "sample").write_text(substitute(sample.read_text("utf-8"), replacements))
    (directory / "main").write_text(NGINX_MAIN_CONFIG % getpass.getuser())
    arguments = {"nginx": ["-p", str(directory), "-c", "main", "-e", "stderr"], "haproxy": ["-f", "sample"]}[name]

    def is_listening() -> bool:
        assert process.poll() is None, f"{name} has exited"
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", ports.base)) == 0

    with (
        (directory / "log").open("ab") as log,
        subprocess.Popen([program, *arguments], cwd=directory, stdout=log) as process,
    ):
        try:
            wait_until(is_listening, f"{name} to listen")
            yield ports.base
        finally:
            process.kill()
            ports.release()
