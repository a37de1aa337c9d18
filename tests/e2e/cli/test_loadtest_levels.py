"""`kvstore loadtest --profile levels` tells the choices apart, and reports only real violations."""

import json
import shlex
import signal
from contextlib import ExitStack
from itertools import permutations

import pytest
from yarl import URL

import kvstore
from tests.e2e.verify.faulty_node import FaultyNode
from tests.support.cli_runner import Cli, wait_for_stderr
from tests.support.cluster_harness import ClusterHarness
from tests.support.console import launch_browser
from tests.support.faulty_links import ProxiedCluster

pytestmark = pytest.mark.cluster

DELAY_MS = 100
"""The one-way delay between nodes. It is long, so that a loaded machine still reads before a write arrives."""


class PathProxy(FaultyNode):
    """Serves a node under the path /kv."""

    async def _serve(self, request):
        return await super()._serve(request.clone(rel_url=URL(request.raw_path.removeprefix("/kv"), encoded=True)))


def levels(report, seconds="1"):
    return "loadtest", "--profile", "levels", "--time", seconds, "--report", str(report)


def saved(report):
    result = json.loads((report / "levels.json").read_text())
    return result, {choice["name"]: choice for choice in result["choices"]}


def stale_reads(choice):
    return sum(point["stale"] for point in choice["staleness"])


@pytest.mark.extended
def test_choices_differ_between_distant_nodes_found_from_one_endpoint(tmp_path):
    with ProxiedCluster(tmp_path) as cluster, kvstore.connect(cluster.endpoints, timeout=30) as client:
        client.put("load/mine", "kept")
        cluster.change(permutations(cluster.names, 2), delay_s=DELAY_MS / 1000)
        run = Cli([cluster.url("n1")])(*levels(tmp_path, "6"), "--users", "30", "-o", "json")
        assert run.code == 0, (run.out, run.err)
        assert [entry.key for entry in client.list("", consistency="weak", r="all")] == ["load/mine"]
    result, choices = saved(tmp_path)
    assert run.json() == result
    assert (result["nodes"], result["same_node_reads"]) == (["n1", "n2", "n3"], 0)
    assert result["delays_ms"][0] == 0
    assert result["replication_ms"] > 2 * DELAY_MS, "the calibration has missed the deferred writes"
    assert {
        name: (choice["guarantee"], choice["write_failures_tolerated"], choice["read_failures_tolerated"])
        for name, choice in choices.items()
    } == {
        "strong": ("linearizable", 1, 1),
        "weak w=3 r=1": ("not stale", 0, 2),
        "weak w=2 r=2": ("not stale", 1, 1),
        "weak w=1 r=3": ("not stale", 2, 0),
        "weak w=2 r=1": ("none", 1, 2),
        "weak w=1 r=2": ("none", 2, 1),
        "weak w=1 r=1": ("none", 2, 2),
        "eventual": ("none", 2, 2),
        "weak session": ("own writes", 2, 2),
        "bounded 1s": ("within bound", 1, 1),
    }
    bounded, session = choices.pop("bounded 1s"), choices.pop("weak session")
    assert bounded["reads"]["median_ms"] < choices["strong"]["reads"]["median_ms"]
    assert stale_reads(bounded)
    assert not stale_reads(session)
    for choice in choices.values():
        for kind, replicas in (("writes", choice["w"]), ("reads", choice["r"])):
            if replicas > 1:
                assert choice[kind]["median_ms"] > 1.9 * DELAY_MS, choice
            else:
                assert choice[kind]["median_ms"] < choices["strong"][kind]["median_ms"], choice
        assert choice["guarantee"] == "none" or not stale_reads(choice)
    for name in ("weak w=1 r=1", "eventual"):
        first, *_, last = choices[name]["staleness"]
        assert first["share"] > last["share"]


@pytest.mark.extended
@pytest.mark.parametrize(("bug", "users"), [("lost-write", "40"), ("stale-read", "4")])
def test_broken_quorum_is_a_violation(tmp_path, bug, users):
    with ClusterHarness(tmp_path) as cluster, ExitStack() as stack:
        nodes = [stack.enter_context(FaultyNode(url, bug)) for url in cluster.endpoints]
        run = Cli([node.url for node in nodes])(*levels(tmp_path, "8"), "--users", users)
    assert run.code == 9, (run.out, run.err)
    assert b"VIOLATED: Reads were stale although R + W > N" in run.out
    _, choices = saved(tmp_path)
    assert any(choice["violations"] for choice in choices.values() if choice["level"] == "weak")
    assert not any(choice["violations"] for choice in choices.values() if choice["guarantee"] == "none")


@pytest.mark.extended
@pytest.mark.parametrize(("nodes", "n", "count"), [(1, 1, 5), (3, 1, 5), (3, 2, 7), (5, 3, 10), (5, 5, 10)])
def test_choices_follow_from_the_number_of_replicas(tmp_path, nodes, n, count):
    with ClusterHarness(tmp_path, nodes, replicas=n) as cluster:
        run = Cli([cluster.url("n1")])(*levels(tmp_path))
    assert run.code == 0, (run.out, run.err)
    result, choices = saved(tmp_path)
    assert (result["n"], len(result["nodes"]), len(choices)) == (n, nodes, count)
    assert nodes == 1 or result["same_node_reads"] == 0


@pytest.mark.extended
def test_cluster_behind_one_proxy_is_measured_with_a_warning(tmp_path):
    with ClusterHarness(tmp_path) as cluster, PathProxy(cluster.url("n1"), "none") as proxy:
        run = Cli([f"{proxy.url}/kv"])(*levels(tmp_path))
    assert run.code == 0, (run.out, run.err)
    assert b"Warning: Only one address was reachable" in run.out
    result, choices = saved(tmp_path)
    reads = sum(choice["reads"]["count"] for choice in choices.values())
    assert reads - stale_reads(choices["bounded 1s"]) <= result["same_node_reads"] <= reads  # A 404 has no receipt.


@pytest.mark.extended
def test_requests_that_fail_at_a_killed_node_are_errors_and_no_violations(tmp_path):
    with ClusterHarness(tmp_path) as cluster, Cli(cluster.endpoints).started(*levels(tmp_path, "5")) as process:
        wait_for_stderr(process, b"measuring the levels")
        cluster.kill("n3")
        out, _ = process.communicate(timeout=120)
    result, choices = saved(tmp_path)
    assert (process.returncode, result["verdict"]) == (1, "inconclusive")
    assert choices["weak w=3 r=1"]["errors"]
    assert b"Failed requests with weak w=3 r=1: " in out


@pytest.mark.extended
def test_interrupted_run_reports_its_figures_and_removes_its_keys(tmp_path):
    with ClusterHarness(tmp_path) as cluster, Cli(cluster.endpoints).started(*levels(tmp_path, "10m")) as process:
        wait_for_stderr(process, b"measuring the levels")
        process.send_signal(signal.SIGINT)
        out, _ = process.communicate(timeout=120)
        with kvstore.connect(cluster.endpoints, timeout=30) as client:
            assert not list(client.list("", consistency="weak", r="all"))
    assert process.returncode == 1
    assert b"INCONCLUSIVE: The run was interrupted." in out
    assert any(choice["reads"]["count"] for choice in saved(tmp_path)[1].values())
    assert (tmp_path / "report.html").exists()


@pytest.mark.extended
def test_report_shows_a_plot_of_each_choice_without_the_network(tmp_path):
    run = Cli([])(*levels(tmp_path), "--local")
    assert run.code == 0, (run.out, run.err)
    with launch_browser() as browser:
        page, requests = browser.new_page(), []
        page.on("request", lambda request: requests.append(request.url))
        page.goto(url := (tmp_path / "report.html").as_uri())
        assert page.locator("tbody tr").count() == 10
        assert [figure.locator("circle.dot").count() for figure in page.locator("figure").all()] == [4] * 10
        assert page.locator("pre").inner_text() == run.out.decode().splitlines()[-1]
    assert requests == [url]


@pytest.mark.extended
def test_local_file_has_no_levels(tmp_path):
    run = Cli([f"file:{tmp_path / 'app.db'}"])(*levels(tmp_path))
    assert run.code == 2
    assert "needs a kvstore cluster" in run.err


class ForgetfulProxy(FaultyNode):
    """Finds no value for a read that has a session or a bound."""

    async def _serve(self, request):
        if request.method == "GET" and {"at-least", "max-staleness"} & set(request.query):
            request = request.clone(rel_url="/v1/kv/absent", headers={})
        return await super()._serve(request)


@pytest.mark.extended
def test_broken_session_or_bound_is_a_violation(tmp_path):
    with ClusterHarness(tmp_path) as cluster, ForgetfulProxy(cluster.url("n1"), "none") as proxy:
        run = Cli([proxy.url])(*levels(tmp_path), "--max-staleness=0s", "--keys=10")
    assert run.code == 9, (run.out, run.err)
    assert {name for name, choice in saved(tmp_path)[1].items() if choice["violations"]} == {
        "weak session",
        "bounded 0s",
    }
    assert b"kvstore policy update" not in run.out


class RecordingProxy(FaultyNode):
    """Records the method, the key and the body size of each request for a workload's key."""

    def __init__(self, target):
        super().__init__(target, "none")
        self.requests = []

    async def _serve(self, request):
        if "/keys/" in request.path:
            self.requests.append((request.method, request.path, request.content_length))
        return await super()._serve(request)


@pytest.mark.extended
def test_workload_is_obeyed_and_the_recommended_command_runs(tmp_path):
    workload = "--keys=200", "--value-bytes=2048", "--reads=80", "--distribution=zipf", "--max-staleness=3s"
    with ClusterHarness(tmp_path) as cluster, RecordingProxy(cluster.url("n1")) as proxy:
        run = Cli([])(*levels(tmp_path, "3"), *workload, "--prefix=my app/", f"--endpoints={proxy.url}")
        assert run.code == 0, (run.out, run.err)
        program, *arguments = shlex.split(run.out.decode().splitlines()[-1])
        assert (program, f"--endpoints {proxy.url}" in " ".join(arguments)) == ("kvstore", True)
        assert Cli([])(*arguments).code == 0
        result, choices = saved(tmp_path)
        chosen = choices[result["recommendation"]["choice"]]
        with kvstore.connect(cluster.endpoints, timeout=30) as client:
            assert not list(client.list("", consistency="weak", r="all"))
            write, read = client.put("my app/k", "v").receipt, client.get("my app/k").receipt
    assert (write.level, write.needed, read.needed) == (chosen["level"], chosen["w"], chosen["r"])
    assert "bounded 3s" in choices
    sizes = [size for method, _, size in proxy.requests if method == "PUT"]
    assert set(sizes) == {2048}
    assert 0.05 < len(sizes) / len(proxy.requests) < 0.4


@pytest.mark.parametrize("option", ["--consistency=weak", "--workload=e"])
def test_option_that_levels_cannot_obey_is_refused(tmp_path, option):
    run = Cli([f"file:{tmp_path / 'app.db'}"])(*levels(tmp_path), *option.split("="))
    assert (run.code, f"--profile levels cannot be combined with {option.split('=')[0]}" in run.err) == (2, True)
