"""KvstoreUser in real Locust processes, on nodes with tokens and TLS."""

import csv
import json
import signal
import subprocess
import sys
import urllib.request
from collections import Counter
from contextlib import contextmanager, suppress
from pathlib import Path
from urllib.parse import urlencode

import psutil
import pytest

import kvstore
from kvstore.tls.authority import Authority
from tests.support.cluster_harness import ClusterHarness, clean_environment, wait_until
from tests.support.ports import PortBlock
from tests.support.repository import ROOT
from tests.support.tls_cluster import enable_tls
from tests.support.tokens import ROOT_TOKEN

SCENARIO = Path(__file__).with_name("locust_scenario.py")
WAIT_S = 120


@pytest.fixture(scope="module")
def variables(tmp_path_factory):
    """Start the nodes, and return the environment variables of an application."""
    directory = tmp_path_factory.mktemp("locust")
    authority = Authority(directory / "tls")
    (root := directory / "root.token").write_text(ROOT_TOKEN)
    nodes = enable_tls(ClusterHarness(directory, flags=["--consistency", "weak"]), authority)
    for name in nodes.names:
        nodes.node_flags[name] += ["--root-token-file", str(root)]
    with nodes:
        body = json.dumps({"name": "app", "allow": ["read:app/", "write:app/", "lock:app/", "admin:app/"]}).encode()
        headers = {"Authorization": f"Bearer {ROOT_TOKEN}", "Content-Type": "application/json"}
        request = urllib.request.Request(nodes.url("n1", "/v1/tokens"), body, headers)
        with urllib.request.urlopen(request, context=nodes.tls) as response:
            token = json.load(response)["token"]
        yield {
            "KVSTORE_ENDPOINTS": ",".join(nodes.endpoints),
            "KVSTORE_CA": str(authority.cert),
            "KVSTORE_TOKEN": token,
        }


@contextmanager
def free_port():
    ports = PortBlock()
    try:
        yield ports.base
    finally:
        ports.release()


@contextmanager
def locust(directory, variables, scenario, *arguments):
    """Run Locust during the block, and then stop it as Ctrl-C does."""
    command = [sys.executable, "-m", "locust", "-f", scenario, "--only-summary", *arguments]
    environment = clean_environment(RECORD=str(directory), **variables)
    with (log := directory / "locust.log").open("w") as out:
        process = psutil.Popen(
            command, cwd=directory, env=environment, stdin=subprocess.DEVNULL, stdout=out, stderr=out
        )
    workers = []
    try:
        yield process
        workers = process.children()
        process.send_signal(signal.SIGINT)
        process.wait(WAIT_S)
    finally:
        with suppress(psutil.NoSuchProcess):
            workers += process.children()
        for each in (*workers, process):
            with suppress(psutil.NoSuchProcess):
                each.kill()
        print(log.read_text())


# Ten users open TLS connections at once. On a busy machine, their probes of a node time out, and a write gives up.
@pytest.mark.parametrize(
    ("users", "processes"), [(1, 0), pytest.param(10, 2, marks=[pytest.mark.extended, pytest.mark.alone])]
)
def test_each_call_is_counted_once_under_its_operation_and_level(variables, tmp_path, users, processes):
    arguments = ["--headless", "--users", str(users), "--spawn-rate", "100", "--json-file", "stats"]
    arguments += ["--host", variables["KVSTORE_ENDPOINTS"]]
    log = tmp_path / "locust.log"
    with free_port() as port:
        if processes:
            arguments += ["--processes", str(processes), "--master-bind-host", "127.0.0.1"]
            arguments += ["--master-bind-port", str(port), "--master-port", str(port)]
        with locust(tmp_path, variables | {"KVSTORE_ENDPOINTS": "not an address"}, SCENARIO, *arguments):
            wait_until(
                lambda: len([*tmp_path.glob("done-*")]) == users or "Traceback" in log.read_text(), "all users", WAIT_S
            )
    assert "Traceback" not in log.read_text()
    assert {path.read_text() for path in tmp_path.glob("done-*")} == {""}, "Call these methods in the scenario."
    calls, failures = Counter(), Counter()
    for path in tmp_path.glob("record-*"):
        for entry, count in json.loads(path.read_text()).items():
            operation, level, *code = entry.split()
            calls[operation, level.replace(",", " ")] += count
            if code:
                failures[f"{operation} {level}: CallFailed('{code[0]}')"] += count
    stats = json.loads((tmp_path / "stats.json").read_text())
    assert {(row["method"], row["name"]): row["num_requests"] for row in stats} == calls
    assert json.loads((tmp_path / "failures.json").read_text()) == failures


@pytest.mark.extended
@pytest.mark.alone  # Hundreds of TLS handshakes time out if Locust is short of processor time.
def test_web_interface_starts_and_stops_hundreds_of_users_without_leaks(variables, tmp_path):
    addresses = variables["KVSTORE_ENDPOINTS"].split(",")
    (scenario := tmp_path / "scenario.py").write_text(f"""
import time
from uuid import uuid4
from locust import task
from kvstore.integrations.locust import KvstoreUser

class Holder(KvstoreUser):
    host = {addresses!r}
    connect_options = {{"timeout": 60}}

    @task
    def hold(self):
        self.client.put("app/web", "v")
        with self.client.lock(f"app/web/{{uuid4()}}", ttl=600):
            time.sleep(600)

    def on_stop(self):
        pass
""")
    users, node_ports = 200, {int(address.rpartition(":")[2]) for address in addresses}
    with free_port() as port:

        def call(path, form=None):
            url = f"http://127.0.0.1:{port}/{path}"
            with urllib.request.urlopen(url, None if form is None else urlencode(form).encode()) as response:
                return response.read().decode()

        def have_all_acquired():
            """Ask Locust, which resets its counts at each start. A node shows a lock before its user has the response.

            A user that is stopped in between has only a short time for the release, and then lets the lease expire.
            """
            rows = csv.DictReader(call("stats/requests/csv").splitlines())
            return sum(int(row["Request Count"]) for row in rows if row["Type"] == "lock.acquire") == users

        arguments = ["--web-host", "127.0.0.1", "--web-port", str(port)]
        with (
            locust(tmp_path, variables | {"KVSTORE_ENDPOINTS": "not an address"}, scenario, *arguments) as process,
            kvstore.connect(addresses, token=ROOT_TOKEN, ca=variables["KVSTORE_CA"], timeout=60) as admin,
        ):
            wait_until(lambda: any(each.status == "LISTEN" for each in process.net_connections()), "the web interface")
            assert addresses[0] in call("")
            threads = []
            for _ in range(3):
                call("swarm", {"user_count": users, "spawn_rate": 100})
                wait_until(lambda: len(admin.locks("app/web/")) == users, "all locks", WAIT_S, 0.2)
                wait_until(have_all_acquired, "the responses to all users", WAIT_S, 0.2)
                call("stop", {})
                wait_until(lambda: not admin.locks("app/web/"), "the release of the locks", WAIT_S)
                wait_until(
                    lambda: (
                        not [each for each in process.net_connections() if each.raddr and each.raddr.port in node_ports]
                    ),
                    "closed connections",
                )
                threads.append(process.num_threads())
            assert threads[-1] <= threads[0]
            assert json.loads(call("exceptions")) == {"exceptions": []}


@pytest.mark.extended
def test_example_runs_against_the_usual_endpoints(variables, tmp_path):
    def rows():
        with suppress(FileNotFoundError), (tmp_path / "run_stats.csv").open() as file:
            return {(row["Type"], row["Name"], row["Failure Count"]) for row in csv.DictReader(file)}
        return set()

    as_root = variables | {"KVSTORE_TOKEN": ROOT_TOKEN}
    with locust(tmp_path, as_root, ROOT / "examples/locustfile.py", "--headless", "--csv", "run"):
        wait_until(lambda: rows() >= {("get_json", "weak", "0"), ("put_json", "weak", "0")}, "both operations")


def test_import_without_locust_says_what_to_install():
    program = "import sys; sys.modules['locust'] = None; import kvstore.integrations.locust"
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert "pip install '.[loadtest]'" in result.stderr.splitlines()[-1]


@pytest.mark.extended
def test_invalid_host_stops_the_test_with_an_error():
    command = [sys.executable, "-m", "locust", "-f", ROOT / "examples/locustfile.py", "--headless"]
    command += ["--host", "127.0.0.1:99999"]
    result = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    assert result.returncode == 2
    assert "Invalid address '127.0.0.1:99999'" in result.stderr
