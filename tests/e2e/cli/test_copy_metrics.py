"""`kvstore copy --follow --metrics` reports how far the target is behind the source."""

import re
import socket
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from urllib.request import urlopen

import pytest
from prometheus_client.parser import text_string_to_metric_families

from kvstore import Delete, Put
from tests.e2e.cli.test_copy import contents, finish, write
from tests.support.cli_runner import Cli
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.etcd import EtcdCluster
from tests.support.repository import ROOT

LAG = "kvstore_copy_lag_seconds"
OUTAGE_S = 1.5
"""How long a test watches the lag grow. An idle copy that works would reset the lag several times meanwhile."""


class MonitoredCopy:
    """The metrics of a running copy."""

    def __init__(self, url: str) -> None:
        self._url = url

    def scrape(self) -> dict[str, float]:
        with closing(urlopen(self._url, timeout=60)) as response:
            families = text_string_to_metric_families(response.read().decode())
        return {sample.name: sample.value for family in families for sample in family.samples}

    def wait_until_current(self) -> None:
        """Wait until the lag says that the target has every change from before this call."""
        called_s = time.monotonic()
        wait_until(lambda: time.monotonic() - called_s > self.scrape()[LAG], "the lag to fall", interval_s=0.1)

    def assert_lag_grows(self) -> None:
        """Assert that the lag covers all the time since this call, until it exceeds OUTAGE_S."""
        called_s = time.monotonic()

        def has_grown() -> bool:
            elapsed_s = time.monotonic() - called_s
            assert self.scrape()[LAG] >= elapsed_s
            return elapsed_s > OUTAGE_S

        wait_until(has_grown, "the lag to grow", interval_s=0.1)


@contextmanager
def monitored_copy(directory: Path, source: str, target: str) -> Iterator[MonitoredCopy]:
    """Run a copy with metrics, yield it once it is current, and assert that it finishes with equal stores."""
    cli = Cli([], {"XDG_STATE_HOME": str(directory)})
    with cli.started("copy", source, target, "--follow", "--metrics=127.0.0.1:0") as process:
        try:
            announcement = next(line for line in process.stderr if line.startswith(b"serving metrics on "))
            copy = MonitoredCopy(announcement.split()[-1].decode())
            copy.wait_until_current()
            yield copy
            finish(process)
        finally:
            process.kill()
    assert contents(target) == contents(source)


@pytest.mark.extended
def test_lag_grows_while_the_target_is_down_or_rejects_a_key(tmp_path: Path) -> None:
    source = f"file:{tmp_path}/source.db"
    write(source, Put("deleted", "1"))
    with (
        ClusterHarness(tmp_path / "target", 1, replicas=1, flags=["--value-bytes-max", "4096"]) as target,
        monitored_copy(tmp_path, source, target.endpoints[0]) as copy,
    ):
        target.kill("n1")
        copy.assert_lag_grows()
        write(source, Delete("deleted"), Put("large", bytes(5000)))
        target.restart("n1")
        wait_until(lambda: copy.scrape()["kvstore_copy_refused_keys"] == 1, "the key to be rejected")
        copy.assert_lag_grows()
        write(source, Put("large", "1"))
        wait_until(lambda: copy.scrape()["kvstore_copy_written_keys_total"] == 2, "the key to be copied")
        copy.wait_until_current()
        wait_until(lambda: copy.scrape()["kvstore_copy_caught_up"] == 1, "the copy to report that it has caught up")
        metrics = copy.scrape()
    assert metrics["kvstore_copy_deleted_keys_total"] == 1
    guide = (ROOT / "docs/guides/copy.md").read_text("utf-8")
    assert [name for name in metrics if f"| `{name}` |" not in guide] == []


@pytest.mark.extended
def test_lag_grows_while_the_source_has_no_quorum_or_hangs(tmp_path: Path) -> None:
    target = f"file:{tmp_path}/target.db"
    with ClusterHarness(tmp_path / "source") as source:
        nodes = ",".join(source.endpoints)
        with monitored_copy(tmp_path, nodes, target) as copy:
            source.kill("n2", "n3")
            copy.assert_lag_grows()
            source.restart("n2")
            write(nodes, Put("after the outage", "1"))
            copy.wait_until_current()
            wait_until(lambda: contents(target), "the write to be copied")
            source.pause("n1")
            source.pause("n2")
            copy.assert_lag_grows()
            source.resume("n1")
            source.resume("n2")
            copy.wait_until_current()


@pytest.mark.extended
def test_lag_grows_while_etcd_is_down(tmp_path: Path) -> None:
    with (
        EtcdCluster(tmp_path / "etcd", 1) as source,
        monitored_copy(tmp_path, source.address, f"file:{tmp_path}/target.db") as copy,
    ):
        source.kill(0)
        copy.assert_lag_grows()
        source.restart(0)
        copy.wait_until_current()


@pytest.mark.extended
def test_idle_copy_without_metrics_names_each_store_that_is_down(tmp_path: Path) -> None:
    cli = Cli([], {"XDG_STATE_HOME": str(tmp_path)})
    with (
        ClusterHarness(tmp_path / "source", 1, replicas=1) as source,
        ClusterHarness(tmp_path / "target", 1, replicas=1) as target,
        cli.started("copy", *source.endpoints, *target.endpoints, "--follow") as process,
    ):
        try:
            assert any(line.startswith(b"caught up") for line in process.stderr)
            source.kill("n1")
            target.kill("n1")
            roles = set()
            while roles != {b"FROM", b"TO"}:
                roles.update(re.findall(rb"^retrying a request to (\w+)", next(process.stderr)))
            target.restart("n1")
            assert b"TO responds again\n" in process.stderr
        finally:
            process.kill()


def test_busy_metrics_port_is_reported_before_anything_is_copied(tmp_path: Path) -> None:
    write(source := f"file:{tmp_path}/source.db", Put("a", "1"))
    with socket.create_server(("127.0.0.1", 0)) as busy:
        address = f"127.0.0.1:{busy.getsockname()[1]}"
        result = Cli([])("copy", source, f"{tmp_path}/target.db", "--follow", "--metrics", address)
    assert (result.code, f"Cannot listen on {address}: Address already in use." in result.err) == (1, True), result.err
    assert not (tmp_path / "target.db").exists()
