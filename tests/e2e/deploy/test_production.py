"""Run the commands of docs/guides/production.md, with real nodes on the simulated machines of machines.sh.

`make production-test` runs the complete guide, with systemd, ssh, Prometheus and Compose.
"""

from __future__ import annotations

import os
import re
import ssl
import sys
import urllib.request
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
import yaml

from tests.e2e.deploy.production_guide import ADDRESSES, BLOCKS, FIRST_STEPS, ON_MACHINES, RESTORE, Shell
from tests.support.cluster_harness import clean_environment
from tests.support.ports import BLOCK, PortBlock

HOSTS = ("127.0.0.1", "127.0.0.2", "127.0.0.3")
INSTALL_STEPS = ("The command line", "Install")
PROXY = "Behind a proxy"


@pytest.fixture
def shell(tmp_path: Path) -> Iterator[Shell]:
    ports = PortBlock()
    replacements = dict(zip(ADDRESSES, HOSTS, strict=True))
    replacements |= {
        ":7001": f":{ports.base}",
        ":7101": f":{ports.base + BLOCK // 2}",
        "/etc/": "etc/",
        "/var/": "var/",
    }
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    with closing(Shell(replacements, clean_environment(HOME=str(tmp_path), PATH=path))) as shell:
        shell(". tests/e2e/deploy/machines.sh")
        yield shell
    ports.release()


def test_every_section_of_the_guide_with_commands_is_tested() -> None:
    assert list(BLOCKS) == [*FIRST_STEPS, *ON_MACHINES, "Compose", RESTORE, PROXY]


@pytest.mark.cluster
@pytest.mark.skipif(sys.platform != "linux", reason="the guide is written for Linux")
def test_guide_yields_an_authenticated_monitored_and_backed_up_cluster(shell: Shell, tmp_path: Path) -> None:
    shell.follow(*(step for step in (*FIRST_STEPS, *ON_MACHINES) if step not in INSTALL_STEPS))

    assert shell.exit_code("env -u KVSTORE_TOKEN_FILE kvstore get app/greeting") == 7
    check_monitoring(tmp_path / HOSTS[0] / "etc/prometheus")
    shell("kvstore delete app/greeting")
    assert shell.follow(RESTORE).endswith("hello")
    shell.follow(PROXY)
    proxy = tmp_path / HOSTS[0] / "etc/haproxy/kvstore/proxy.pem"
    ssl.create_default_context(ssl.Purpose.CLIENT_AUTH).load_cert_chain(proxy, f"{proxy}.key")
    assert not [file for file in tmp_path.glob("*/*.token") if file.read_text().strip() in shell.transcript]


def check_monitoring(directory: Path) -> None:
    """Scrape the nodes with Prometheus' configuration, and check that each has the metrics that the alerts use."""
    config = yaml.safe_load((directory / "prometheus.yml").read_text())
    (job,) = config["scrape_configs"]
    (alerts,) = config["rule_files"]
    tls = ssl.create_default_context(cafile=directory / job["tls_config"]["ca_file"])
    headers = {"Authorization": "Bearer " + (directory / job["authorization"]["credentials_file"]).read_text().strip()}
    alert_metrics = set(re.findall(r"kvstore_\w+", (directory / alerts).read_text()))
    for target in job["static_configs"][0]["targets"]:
        request = urllib.request.Request(f"{job['scheme']}://{target}/metrics", headers=headers)
        with urllib.request.urlopen(request, context=tls) as response:
            assert alert_metrics <= set(re.findall(r"kvstore_\w+", response.read().decode()))
