"""`kvstore loadtest` on a cluster that has tokens, TLS and data of its own."""

import json
import signal
import subprocess
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

import pytest

import kvstore
from kvstore.tls.authority import Authority
from tests.support.cli_runner import Cli, wait_for_stderr
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.console import launch_browser
from tests.support.ports import PortBlock
from tests.support.tls_cluster import enable_tls
from tests.support.tokens import ROOT_TOKEN

pytestmark = pytest.mark.alone  # On a busy machine, the requests of a load test time out.
PREFIX = "load/ä ?%#/"
OTHER_KEYS = {"app/key": b"value", "load/mine": b"mine", f"{PREFIX}mine": b"mine too"}


@dataclass
class Store:
    cluster: ClusterHarness
    root: kvstore.Client
    cli: Cli
    """Has a token that permits only the load test's prefix."""

    def contents(self) -> dict[str, bytes]:
        return {entry.key: entry.value for entry in self.root.list("", values=True, r="all")}


@pytest.fixture(scope="module")
def store(tmp_path_factory) -> Iterator[Store]:
    directory = tmp_path_factory.mktemp("own")
    authority = Authority(directory / "certs")
    (directory / "root").touch(0o600)
    (directory / "root").write_text(ROOT_TOKEN)
    (directory / "lenient.toml").write_text("[any]\nfailures_max = 0")
    cluster = ClusterHarness(directory, flags=["--root-token-file", str(directory / "root")])
    with (
        enable_tls(cluster, authority),
        kvstore.connect(cluster.endpoints, token=ROOT_TOKEN, ca=authority.cert) as root,
    ):
        root.put_many(OTHER_KEYS)
        settings = {"KVSTORE_CA": str(authority.cert), "KVSTORE_TOKEN": ROOT_TOKEN}
        grants = (f"--allow={permission}:{PREFIX}" for permission in ("read", "write", "lock"))
        token = Cli(cluster.endpoints, settings)("token", "create", "load", *grants, "-o", "table").out.decode().strip()
        settings |= {
            "KVSTORE_TOKEN": token,
            "KVSTORE_LOADTEST_PREFIX": PREFIX,
            "KVSTORE_LOADTEST_THRESHOLDS": str(directory / "lenient.toml"),
        }
        yield Store(cluster, root, Cli(cluster.endpoints, settings))


@contextmanager
def running(cli: Cli, *arguments: str, **variables: str) -> Iterator[subprocess.Popen[bytes]]:
    with cli.started("loadtest", *arguments, **variables) as process:
        try:
            yield process
        finally:
            process.kill()


def wait_for_load(store: Store) -> None:
    wait_until(lambda: any("WriteHeavyUser/" in key for key in store.contents()), "the users to write")


@pytest.mark.parametrize("processes", ["1", "2"])
def test_run_passes_and_leaves_the_store_as_it_was(store: Store, tmp_path, processes) -> None:
    result = store.cli("loadtest", "--time=5s", "--users=20", f"--processes={processes}", f"--report={tmp_path}")
    assert result.code == 0, result.out.decode() + result.err
    assert result.out.decode().splitlines()[-1].startswith("Passed: ")
    assert "promises: held" in result.out.decode()
    assert store.contents() == OTHER_KEYS
    assert store.root.policies() == []
    for path in tmp_path.iterdir():
        assert store.cli.settings["KVSTORE_TOKEN"].encode() not in path.read_bytes()


@pytest.mark.parametrize("signals", [[signal.SIGINT], [signal.SIGHUP], [signal.SIGINT, signal.SIGINT]], ids=str)
def test_interrupted_run_removes_its_keys(store: Store, tmp_path, signals) -> None:
    with running(store.cli, "--profile=soak", "--time=1m", f"--report={tmp_path}") as process:
        wait_for_load(store)
        process.send_signal(signals[0])
        wait_for_stderr(process, b"Interrupted")
        for number in signals[1:]:
            process.send_signal(number)
        process.communicate()
    assert process.returncode == (1 if len(signals) == 1 else 130)
    assert store.contents() == OTHER_KEYS


def test_workers_on_other_machines_use_their_own_token(store: Store, tmp_path) -> None:
    address = f"127.0.0.1:{(ports := PortBlock()).base}"
    options = ("--time=3s", f"--listen={address}", "--workers=2", f"--report={tmp_path}", "-o", "json")
    worker_cli = Cli((), {name: value for name, value in store.cli.settings.items() if "LOADTEST" not in name})
    with running(store.cli, *options) as master, running(worker_cli, f"--join={address}", "--processes=2") as worker:
        out, errors = master.communicate()
        worker.communicate()
    ports.release()
    assert (master.returncode, worker.returncode) == (0, 0), errors
    assert sum(row["measured"]["requests"] for row in json.loads(out)["rows"]) > 0
    assert store.contents() == OTHER_KEYS


def test_worker_with_a_wrong_token_is_reported_and_ends_with_its_master(store: Store, tmp_path) -> None:
    address = f"127.0.0.1:{(ports := PortBlock()).base}"
    options = ("--time=3s", "--users=4", f"--listen={address}", f"--report={tmp_path}", "--", "--no-judge")
    worker_cli = Cli((), {"KVSTORE_CA": store.cli.settings["KVSTORE_CA"], "KVSTORE_TOKEN": "wrong"})
    with running(store.cli, *options) as master, running(worker_cli, f"--join={address}") as worker:
        out, _ = master.communicate()
        _, worker_log = worker.communicate()
    ports.release()
    assert (master.returncode, b'failed with "401 ' in out) == (1, True), out
    assert b"Got quit message from master" in worker_log


def test_web_page_starts_a_test_but_cannot_change_its_target(store: Store, tmp_path) -> None:
    url = f"http://127.0.0.1:{(ports := PortBlock()).base}"
    options = ("--web", f"--web-port={ports.base}", "--users=8", f"--report={tmp_path}")
    with running(store.cli, *options, BROWSER=f"sh -c 'echo %s > {tmp_path}/opened'") as process:
        wait_for_stderr(process, url.encode())
        with launch_browser() as browser:
            page = browser.new_page()
            page.goto(url)
            page.get_by_role("button", name="Start").click()
            wait_for_load(store)
        urllib.request.urlopen(f"{url}/stop", b"").close()
        store.root.delete_prefix(next(key for key in store.contents() if "User/" in key).rsplit("/", 2)[0])
        form = b"user_count=8&spawn_rate=8&nodes=http://127.0.0.1:9&key_prefix=app/"
        urllib.request.urlopen(f"{url}/swarm", form).close()
        wait_for_load(store)
        process.send_signal(signal.SIGINT)
        out, errors = process.communicate()
    ports.release()
    assert process.returncode == 0, out + errors
    assert (tmp_path / "opened").read_text().strip() == url
    assert (tmp_path / "report.html").exists()
    assert store.contents() == OTHER_KEYS


def test_exceeded_quota_is_a_failure_that_the_verdict_names(store: Store, tmp_path) -> None:
    root = Cli(store.cluster.endpoints, store.cli.settings | {"KVSTORE_TOKEN": ROOT_TOKEN})
    assert root("policy", "set", f"{PREFIX}quota/", "--bytes-max=1KiB").code == 0
    options = (f"--prefix={PREFIX}quota/", "--profile=soak", "--time=3s", "--users=4", f"--report={tmp_path}")
    load = ("--no-judge", "--client-share=0", "--value-bytes=4096", "WriteHeavyUser")
    result = store.cli("loadtest", *options, "--", *load)
    assert root("policy", "remove", f"{PREFIX}quota/").code == 0
    assert result.code == 1, result.out.decode() + result.err
    assert 'failed with "409 quota-exceeded: not applied"' in result.out.decode()
    assert store.contents() == OTHER_KEYS


def test_prefix_that_needs_strong_writes_is_refused_with_the_reason(store: Store, tmp_path) -> None:
    root = Cli(store.cluster.endpoints, store.cli.settings | {"KVSTORE_TOKEN": ROOT_TOKEN})
    assert root("policy", "set", f"{PREFIX}strong/", "--writes-need=strong").code == 0
    result = store.cli("loadtest", f"--prefix={PREFIX}strong/", "--consistency=strong", f"--report={tmp_path}")
    assert root("policy", "remove", f"{PREFIX}strong/").code == 0
    assert (result.code, "also sends weak writes. Choose another --prefix" in result.err) == (1, True), result.err


def test_missing_permission_is_named_before_any_load(store: Store, tmp_path) -> None:
    result = store.cli("loadtest", "--prefix=app/", f"--report={tmp_path / 'report'}")
    assert (result.code, "Permission denied" in result.err) == (1, True), result.err
    assert not (tmp_path / "report").exists()


def test_run_passes_with_a_member_down(tmp_path) -> None:
    (tmp_path / "lenient.toml").write_text("[any]\nfailures_max = 0.5")
    options = ("--time=2s", "--users=10", f"--report={tmp_path}", f"--thresholds={tmp_path / 'lenient.toml'}")
    with ClusterHarness(tmp_path) as cluster:
        cluster.kill("n3")
        result = Cli(cluster.endpoints)("loadtest", *options)
        assert result.code == 0, result.out.decode() + result.err
        assert int(Cli(cluster.endpoints)("count", "").out) == 0
