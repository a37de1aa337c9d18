"""`kvstore loadtest -f` runs a user's scenario with the limits, the check and the report."""

import json
from contextlib import ExitStack

import pytest

import kvstore
from tests.support.cli_runner import Cli
from tests.support.cluster_harness import ClusterHarness
from tests.support.ports import PortBlock

SCENARIO = """
from locust import constant, task
from kvstore.integrations.locust import KvstoreUser
from carts import KEY

class LockUser(KvstoreUser):  # A built-in user has this name, and its limits must not apply.
    wait_time = constant(0.1)

    @task
    def shop(self):
        self.client.put(KEY, "tea", consistency="weak", w="all")
        self.client.get(KEY, consistency="weak")
        self.client.get(KEY, consistency="weak", r=2)
        self.client.get(KEY, max_staleness=2)
"""
ROWS = {"put weak w=all", "get weak", "get weak r=2", "get bounded max_staleness=2s"}


@pytest.fixture
def scenario(tmp_path):
    (directory := tmp_path / "my shop, v2").mkdir()
    (directory / "carts.py").write_text('KEY = "carts/1"')
    (path := directory / "locustfile.py").write_text(SCENARIO)
    return path


def load_test(scenario, report):
    return "loadtest", "-f", str(scenario), "--profile=soak", "--time=2s", "--users=2", f"--report={report}"


def rows(report):
    return {row["measured"]["name"]: row for row in json.loads((report / "verdict.json").read_text())["rows"]}


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ("-f missing.py", "Cannot read the scenario missing.py: No such file or directory."),
        ("-f {} --profile levels", "--profile levels cannot be combined with -f"),
        ("-f {} --reads 50", "--reads"),
        ("-f {} --endpoints etcd://app:secret@127.0.0.1:9", "Password in the address"),
    ],
)
def test_wrong_file_or_option_is_refused_before_the_store_is_opened(tmp_path, scenario, arguments, words):
    result = Cli([f"file:{tmp_path}/store.db"])("loadtest", *(word.format(scenario) for word in arguments.split()))
    assert (result.code, words in result.err) == (2, True), result.err
    assert not (tmp_path / "store.db").exists()


@pytest.mark.extended
@pytest.mark.parametrize(
    ("source", "words"),
    [
        ("\nimport absent", "line 2: ModuleNotFoundError: No module named 'absent'"),
        ("", "it has no user class"),
        (SCENARIO.replace("@task", ""), "LockUser has no tasks"),
        (f"{SCENARIO}\nimport locust\nclass Wave(locust.LoadTestShape):\n  tick = None", "the load shape Wave"),
    ],
    ids=["import", "empty", "tasks", "shape"],
)
def test_scenario_that_cannot_be_loaded_is_a_usage_error(tmp_path, scenario, source, words):
    scenario.write_text(source)
    result = Cli([f"file:{tmp_path}/store.db"])(*load_test(scenario, tmp_path))
    assert (result.code, words in result.err, "Traceback" in result.err) == (2, True, False), result.err


@pytest.mark.extended
@pytest.mark.cluster
@pytest.mark.parametrize("processes", [1, 2])
def test_scenario_is_checked_and_only_its_own_keys_stay(tmp_path, scenario, processes):
    with ClusterHarness(tmp_path) as cluster, kvstore.connect(cluster.endpoints, timeout=30) as client:
        result = Cli(cluster.endpoints)(*load_test(scenario, tmp_path), f"--processes={processes}")
        assert result.code == 0, result.out.decode() + result.err
        assert [entry.key for entry in client.list("")] == ["carts/1"]
    assert rows(tmp_path).keys() == ROWS
    assert b"promises: held" in result.out
    assert "The scenario's keys stay" in result.err
    assert "get weak r=2" in (tmp_path / "report.html").read_text()


@pytest.mark.extended
def test_limit_for_a_row_that_the_scenario_never_sends_is_missed(tmp_path, scenario):
    scenario.write_text(SCENARIO.replace(', w="all"', "").replace(", r=2", ""))
    (limits := tmp_path / "limits.toml").write_text(
        '[requests."get weak"]\nrequests_min = 1_000_000\n[requests."get waek"]\np99_ms = 5'
    )
    cli = Cli([f"file:{tmp_path}/store.db"])
    result = cli(*load_test(scenario, tmp_path), f"--thresholds={limits}", "--", "--no-judge")
    assert result.code == 1, result.out.decode() + result.err
    assert {name for name, row in rows(tmp_path).items() if row["broken"]} == {"get weak", "get waek"}


@pytest.mark.extended
@pytest.mark.parametrize("worker_file", ["same", "other", "none"])
def test_worker_on_another_machine_needs_the_same_scenario(tmp_path, scenario, worker_file):
    scenario.write_text(source := SCENARIO.replace(', w="all"', "").replace(", r=2", ""))
    (copy := scenario.with_name("shop.py")).write_text(source if worker_file == "same" else f"{source}\nx = 1")
    cli = Cli([f"file:{tmp_path}/store.db"])
    with ExitStack() as stack:
        stack.callback((ports := PortBlock()).release)
        address = f"127.0.0.1:{ports.base}"
        master = stack.enter_context(
            cli.started(*load_test(scenario, tmp_path), f"--listen={address}", "--", "--no-judge")
        )
        stack.callback(master.kill)
        worker = cli("loadtest", "--join", address, *(() if worker_file == "none" else ("-f", str(copy))))
        out, err = master.communicate(timeout=60)
    if worker_file == "same":
        assert (master.returncode, worker.code) == (0, 0), (out, err, worker.err)
        assert "get weak" in rows(tmp_path)
    else:
        assert (master.returncode, worker.code) == (1, 2), (out, err, worker.err)
        assert b"Different scenarios" in out
        assert "Different scenarios" in worker.err


IMPORTS = "from locust import *\nfrom kvstore.integrations.locust import KvstoreUser\n"
TASK_SET = """
class Shopper(KvstoreUser):
    @task
    class Browse(TaskSet):
        wait_time = constant(0)

        @task
        def look(self):
            self.client.get("a")
"""
INTERRUPT_BESIDE_WRITERS = """
            self.interrupt()

class Writer(KvstoreUser):
    weight = 9

    @task
    def write(self):
        self.client.put("b", "1")
"""
HALF_EMPTY = """
class Shopper(KvstoreUser):
    @task
    def look(self):
        self.client.get("a")

    @task
    def think(self):
        pass
"""


def run_source(tmp_path, source, *options):
    (scenario := tmp_path / "locustfile.py").write_text(IMPORTS + source)
    arguments = "loadtest", "-f", str(scenario), "--profile=soak", "--time=3s", f"--report={tmp_path / 'report'}"
    return Cli([f"file:{tmp_path}/store.db"])(*arguments, *options, "--", "--no-judge")


@pytest.mark.extended
@pytest.mark.alone
@pytest.mark.parametrize("source", [TASK_SET, HALF_EMPTY], ids=["task set", "empty tasks"])
def test_rate_counts_the_requests_that_are_sent(tmp_path, source):
    result = run_source(tmp_path, source, "--rate=50")
    (row,) = rows(tmp_path / "report").values()
    assert 120 <= row["measured"]["requests"] <= 180, result.out.decode()


@pytest.mark.extended
def test_fixed_count_is_refused_at_a_rate(tmp_path):
    result = run_source(tmp_path, f"{HALF_EMPTY}    fixed_count = 1", "--rate=50")
    assert (result.code, "Shopper has a fixed_count" in result.err) == (2, True), result.err


@pytest.mark.extended
def test_scenario_that_sets_an_exit_code_fails(tmp_path):
    listener = "events.quitting.add_listener(lambda environment, **_: setattr(environment, 'process_exit_code', 3))"
    result = run_source(tmp_path, HALF_EMPTY + listener, "--users=1")
    assert (result.code, b"the scenario set the exit code 3" in result.out) == (1, True), result.out.decode()


@pytest.mark.extended
@pytest.mark.alone
def test_task_set_that_interrupts_itself_leaves_other_users_their_share(tmp_path):
    run_source(tmp_path, TASK_SET + INTERRUPT_BESIDE_WRITERS, "--rate=50")
    sent = {name.split()[0]: row["measured"]["requests"] for name, row in rows(tmp_path / "report").items()}
    assert sent["get"] < sent["put"] / 2, sent
