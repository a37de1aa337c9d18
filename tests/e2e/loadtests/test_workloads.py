"""Compares the workload of a load test with the requests that a proxy has recorded during the same run."""

import json
import signal
import zlib
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from math import sqrt
from pathlib import Path
from urllib.parse import parse_qsl, unquote, urlsplit

import pytest

import kvstore
from tests.support.cli_runner import Cli
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.etcd import EtcdCluster
from tests.support.relay import Relay, http_error

# On a busy machine, the requests of a load test time out.
pytestmark = [pytest.mark.cluster, pytest.mark.extended, pytest.mark.alone]
KEYS = 200
ZIPF = [rank**-0.99 for rank in range(1, KEYS + 1)]


@dataclass(frozen=True)
class Request:
    method: str
    key: str
    query: dict[str, str]
    body: bytes


@pytest.fixture(scope="module")
def url(tmp_path_factory) -> Iterator[str]:
    with ClusterHarness(tmp_path_factory.mktemp("node"), 1, replicas=1) as node:
        yield node.url("n1")


def record(url: str, directory: Path, options: str, locust: str = "") -> tuple[list[Request], dict[str, int]]:
    """Run a test through a proxy. Return the workload's requests in the proxy's log, and the counts in the verdict."""
    (directory / "limits.toml").write_text("[any]\nfailures_max = 0")
    common = f"--profile=soak --time=5s --users=60 --keys={KEYS} -o json"
    paths = f"--report={directory}", f"--thresholds={directory / 'limits.toml'}"
    log: list[bytes] = []
    with Relay(url) as proxy:
        proxy.fail_after(lambda request: bool(log.append(request)))  # It sees every request, and fails none.
        result = Cli([proxy.address])("loadtest", *paths, *f"{common} {options} -- --no-judge {locust}".split())
    assert result.code == 0, result.out.decode() + result.err
    assert f"loading: {KEYS} of {KEYS} keys" in result.err
    assert int(Cli([url])("count", "").out) == 0
    requests = []
    for head, _, body in (request.partition(b"\r\n\r\n") for request in log):
        method, target, _ = head.decode().split(" ", 2)
        query = dict(parse_qsl(urlsplit(target).query))
        key = query.get("start") or unquote(urlsplit(target).path).removeprefix("/v1/kv/")
        if "/keys/" in key:
            requests.append(Request(method, key, query, body))
    rows = {row["measured"]["name"]: row["measured"]["requests"] for row in json.loads(result.out)["rows"]}
    assert sum(rows.values()) == len(requests) > 300
    return requests, rows


def assert_share(count: int, requests: list[Request], share: float) -> None:
    """Allow five standard deviations, which a correct run exceeds about once in a million times."""
    assert count == pytest.approx(share * len(requests), abs=5 * sqrt(len(requests) * share * (1 - share)))


def with_method(requests: list[Request], method: str) -> list[Request]:
    return [request for request in requests if request.method == method]


def test_two_processes_send_one_mix_with_one_zipf_distribution(url: str, tmp_path) -> None:
    options = "--reads=80 --distribution=zipf --value-bytes=2048 --consistency=weak -r 1 -w all --processes=2"
    requests, rows = record(url, tmp_path, options)
    reads, writes = with_method(requests, "GET"), with_method(requests, "PUT")
    assert rows == {"GET /v1/kv [weak r=1]": len(reads), "PUT /v1/kv [weak w=all]": len(writes)}
    assert_share(len(reads), requests, 0.8)
    assert all(read.query == {"consistency": "weak", "r": "1"} for read in reads)
    assert all(write.query == {"consistency": "weak", "w": "all"} for write in writes)
    assert {len(write.body) for write in writes} == {2048}
    assert len(zlib.compress(b"".join(write.body for write in writes))) > 2048 * len(writes)
    counts = sorted(Counter(request.key for request in requests).values(), reverse=True)
    assert len(counts) <= KEYS
    for top in (1, 3, 10):
        assert_share(sum(counts[:top]), requests, sum(ZIPF[:top]) / sum(ZIPF))


def test_bounded_reads_are_uniform_by_default(url: str, tmp_path) -> None:
    requests, rows = record(url, tmp_path, "--reads=100 --max-staleness=2s", "--client-share=0.1")
    assert list(rows) == ["GET /v1/kv [max-staleness=2s]"]
    assert all(request.query["max-staleness"] == "2s" for request in requests)
    counts = Counter(request.key for request in requests)
    assert_share(sum(counts[key] for key in sorted(counts)[: KEYS // 4]), requests, KEYS // 4 / len(counts))
    assert max(counts.values()) < 0.05 * len(requests)


@pytest.mark.parametrize("processes", [1, 2])
def test_workload_d_reads_the_keys_that_were_inserted_last(url: str, tmp_path, processes: int) -> None:
    requests, rows = record(url, tmp_path, f"--workload=d --processes={processes}")
    assert rows.keys() == {"GET /v1/kv [strong]", "PUT /v1/kv [strong]"}  # No read has missed its key.
    inserted: list[str] = []
    recent_reads = 0
    for request in requests:
        if request.method == "PUT":
            inserted.append(request.key)
        else:
            recent_reads += request.key in inserted[-10 * processes :]
    assert_share(len(inserted), requests, 0.05)
    assert len(set(inserted)) == len(inserted)
    assert 0.25 < recent_reads / len(requests) < 0.6  # The ten newest keys get half of the reads once they exist.


def test_workload_e_scans_ranges_with_their_values(url: str, tmp_path) -> None:
    requests, _ = record(url, tmp_path, "--workload=e --value-bytes=10", "--client-share=0.1")
    scans = with_method(requests, "GET")
    assert_share(len(scans), requests, 0.95)
    assert all(scan.query["values"] == "true" and 1 <= int(scan.query["limit"]) <= 100 for scan in scans)
    assert_share(sum(int(scan.query["limit"]) <= 50 for scan in scans), scans, 0.5)


def test_workload_f_writes_half_of_the_keys_that_it_reads(url: str, tmp_path) -> None:
    requests, _ = record(url, tmp_path, "--workload=f")
    unwritten_reads: Counter[str] = Counter()
    for request in requests:
        unwritten_reads[request.key] += 1 if request.method == "GET" else -1
        assert unwritten_reads[request.key] >= 0
    assert_share(len(with_method(requests, "PUT")), with_method(requests, "GET"), 0.5)


@pytest.mark.parametrize("options", ["-r 2", "-w 2", "--value-bytes=2000000"])
def test_workload_that_the_cluster_refuses_loads_nothing(url: str, tmp_path, options: str) -> None:
    result = Cli([url])("loadtest", f"--report={tmp_path}", *options.split())
    assert (result.code, "Cannot run this workload" in result.err, "loading" in result.err) == (2, True, False)
    assert int(Cli([url])("count", "").out) == 0


@pytest.mark.parametrize(("keys", "value_bytes"), [(1000, 2048), (2, 1_000_000)])
def test_keys_load_through_a_proxy_that_limits_a_body_to_one_mib(url: str, tmp_path, keys, value_bytes) -> None:
    (limits := tmp_path / "limits.toml").write_text("[any]\nfailures_max = 0")
    options = f"--keys={keys} --value-bytes={value_bytes} --rate=5 --time=1s --report={tmp_path} -- --no-judge"
    with Relay(url) as proxy:
        proxy.fail_after(lambda request: len(request) > 1 << 20, http_error(413))
        result = Cli([proxy.address])("loadtest", f"--thresholds={limits}", *options.split())
    assert f"loading: {keys:,} of {keys:,} keys" in result.err
    assert result.code == 0, result.out.decode() + result.err


def test_interrupted_load_of_a_billion_keys_leaves_none(url: str, tmp_path) -> None:
    options = ("--keys=1000000000", "--value-bytes=10", f"--report={tmp_path}")
    with kvstore.connect(url) as client, Cli([url]).started("loadtest", *options) as process:
        try:
            wait_until(lambda: client.count("") > 5000, "several pages of keys")
            process.send_signal(signal.SIGINT)
            process.communicate()
        finally:
            process.kill()
        assert (process.returncode, client.count("")) == (130, 0)


def test_scans_and_inserts_run_on_etcd(tmp_path) -> None:
    (tmp_path / "limits.toml").write_text("[any]\nfailures_max = 0")
    options = "--workload=e --value-bytes=4096 --profile=soak --time=2s --users=5 -- --no-judge"
    with EtcdCluster(tmp_path, 1) as etcd:
        cli = Cli([etcd.address])
        result = cli("loadtest", f"--report={tmp_path}", f"--thresholds={tmp_path / 'limits.toml'}", *options.split())
        assert (result.code, b"GET /v1/kv?prefix [strong]" in result.out) == (0, True), result.out.decode() + result.err
        assert int(cli("count", "").out) == 0
