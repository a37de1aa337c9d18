"""Run the commands of docs/guides/production.md, with real nodes on the simulated machines of machines.sh.

`make production-test` runs the complete guide, with systemd, ssh, Prometheus and Compose.
"""

import json
import os
import re
import ssl
import sys
import threading
import urllib.request
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest
import yaml

import kvstore
from tests.e2e.deploy.production_guide import ADDRESSES, BLOCKS, COMPOSE, FIRST_STEPS, ON_MACHINES, RESTORE, Shell
from tests.support.cluster_harness import clean_environment, wait_until
from tests.support.ports import BLOCK, PortBlock
from tests.support.repository import ROOT

HOSTS = ("127.0.0.1", "127.0.0.2", "127.0.0.3")
INSTALL_STEPS = ("The command line", "Install")
PROXY = "Behind a proxy"
SHARED = "Replicas share a machine"
EVERY_CORE = "Use every core"


@pytest.fixture
def shell(tmp_path: Path) -> Iterator[Shell]:
    ports = PortBlock()
    replacements = dict(zip(ADDRESSES, HOSTS, strict=True))
    replacements |= {
        ":7001": f":{ports.base}",
        ":7101": f":{ports.base + BLOCK // 2}",
        "7000 +": f"{ports.base - 1} +",
        "7100 +": f"{ports.base + BLOCK // 2 - 1} +",
        "10.0.0.4": "127.0.0.4",
        "/etc/": "etc/",
        "/var/": "var/",
    }
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    with closing(Shell(replacements, clean_environment(HOME=str(tmp_path), PATH=path))) as shell:
        shell(". tests/e2e/deploy/machines.sh")
        yield shell
    ports.release()


def test_every_section_of_the_guide_with_commands_is_tested() -> None:
    assert list(BLOCKS) == [*FIRST_STEPS, *ON_MACHINES, EVERY_CORE, RESTORE, PROXY, COMPOSE]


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
    check_lost_root_token(shell)
    assert not [file for file in tmp_path.glob("*/*.token") if file.read_text().strip() in shell.transcript]


@pytest.mark.extended
@pytest.mark.alone  # Its sixteen nodes need both cores to meet the default timeouts of the commands.
@pytest.mark.timeout(600)
@pytest.mark.cluster
@pytest.mark.skipif(sys.platform != "linux", reason="the guide is written for Linux")
def test_machines_grow_to_four_nodes_restart_and_are_replaced_under_load(shell: Shell, tmp_path: Path) -> None:
    shell.follow("The root token", "Three machines", "Start")
    endpoints, ca, token = shell("echo $KVSTORE_ENDPOINTS $KVSTORE_CA $KVSTORE_TOKEN_FILE").split()
    is_done = threading.Event()

    def count() -> int:
        with kvstore.connect(endpoints, ca=ca, token_file=token, timeout=30) as client:
            calls = 0
            while not is_done.wait(0.1):
                client.incr(f"counters/{calls % 20}")
                calls += 1
            return calls - sum(int(entry.value) for entry in client.list("counters/", values=True))

    with ThreadPoolExecutor() as pool:
        lost = pool.submit(count)
        try:
            shell.follow(EVERY_CORE)
        finally:
            is_done.set()
    assert lost.result() == 0
    members = json.loads(shell("kvstore status --output json 2>/dev/null"))["members"]
    assert Counter(member["peer"].partition(":")[0] for member in members) == {f"127.0.0.{n}": 4 for n in (1, 2, 4)}
    assert SHARED not in shell("kvstore status")
    assert SHARED in shell("kvstore cluster replicas 5; kvstore cluster plan")


def check_lost_root_token(shell: Shell) -> None:
    """Replace the root token as the troubleshooting guide says."""
    section = (ROOT / "docs/guides/troubleshooting.md").read_text().partition("## The root token is lost")[2]
    *replacement, check = re.findall(r"^\$ (.*)", section.partition("\n## ")[0], re.MULTILINE)
    shell("mv $KEYS/root.token $KEYS/lost.token")
    shell("\n".join(replacement))
    wait_until(
        lambda: shell(f"{check} -o table 2>&1 || true").count(" yes") == len(HOSTS), "all nodes to load the file"
    )
    assert shell.exit_code("kvstore --token-file $KEYS/lost.token token list") == 7
    assert shell("kvstore --token-file $KEYS/app.token get app/greeting").endswith("hello")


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
