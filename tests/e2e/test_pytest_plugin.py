"""The pytest plugin, used from a separate pytest process as in an application's test suite."""

import re
import subprocess
import sys
import tomllib
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from kvstore.integrations.testing import TemporaryCluster
from tests.support.cluster_harness import clean_environment, wait_until
from tests.support.repository import ROOT

PLUGIN = "kvstore.integrations.pytest_plugin"
MORE_TESTS = """
import asyncio, os, signal, urllib.request
import pytest, uvloop
import test_1 as node_failure_example

def test_each_test_gets_an_empty_store_and_only_its_address(kvstore_file):
    assert kvstore_file.path.exists() and kvstore_file.client.count("") == 0
    assert {name for name in os.environ if name.startswith("KVSTORE_")} == {"KVSTORE_ENDPOINTS"}

def test_environment_is_restored():
    assert os.environ["KVSTORE_ENDPOINTS"] == "file:real.db"

def test_kvstore_may_be_imported_before_pytest_starts():
    pytest.register_assert_rewrite("kvstore")  # pytest does this for each package that installs a plugin.

@pytest.fixture
def uvloop_policy():
    asyncio.set_event_loop_policy(uvloop.EventLoopPolicy())

def test_node_outlives_the_thread_that_starts_it_and_ends_with_pytest(uvloop_policy, kvstore_cluster):
    node_failure_example.test_orders_survive_node_failures(kvstore_cluster)
    with pytest.raises(ValueError, match="Unknown node 'n4'"):
        kvstore_cluster.kill("n1", "n4")
    kvstore_cluster.kill(*kvstore_cluster.nodes)
    asyncio.run(asyncio.to_thread(kvstore_cluster.start, "n2"))
    urllib.request.urlopen(kvstore_cluster.nodes["n2"] + "/livez").close()
    os.kill(os.getpid(), signal.SIGKILL)
"""


def nodes_under(directory: Path) -> list[psutil.Process]:
    """Return the running processes whose data directory is under `directory`."""
    processes = psutil.process_iter(["cmdline"])
    return [each for each in processes if any(word.startswith(f"{directory}/") for word in each.info["cmdline"] or ())]


@pytest.mark.extended
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux ends the nodes of a killed pytest")
def test_guide_examples_pass_despite_user_settings_and_leave_no_process(tmp_path: Path) -> None:
    examples = re.findall(r"```python\n(.*?)```", (ROOT / "docs/guides/testing.md").read_text("utf-8"), re.DOTALL)
    for number, code in enumerate([*examples, MORE_TESTS]):
        (tmp_path / f"test_{number}.py").write_text(code)
    environment = clean_environment(
        KVSTORE_ENDPOINTS="file:real.db",
        KVSTORE_TOKEN_FILE="missing.token",
        KVSTORE_TLS_CERT="missing.pem",
        PYTEST_DISABLE_PLUGIN_AUTOLOAD="1",
    )
    options = ["-v", "-Werror::ResourceWarning", "-p", PLUGIN, "-p", "pytest_asyncio.plugin", "--basetemp=temporary"]
    options.append("-Werror::pytest.PytestAssertRewriteWarning")
    options.append("--ignore=test_1.py")  # The last test runs this example, so that the two share a cluster.

    result = subprocess.run(
        [sys.executable, "-m", "pytest", *options], cwd=tmp_path, env=environment, capture_output=True, check=False
    )

    assert (result.stdout.count(b" PASSED"), result.returncode) == (len(examples) + 2, -9), result.stdout.decode()
    assert b"ERROR" not in result.stdout
    assert not (tmp_path / "real.db").exists()
    wait_until(lambda: not nodes_under(tmp_path), "the nodes to end with pytest")


def test_cluster_ends_its_nodes_when_the_block_raises(tmp_path: Path) -> None:
    with suppress(ZeroDivisionError), TemporaryCluster(tmp_path, nodes=1):
        assert len(nodes_under(tmp_path)) == 1
        raise ZeroDivisionError
    assert not nodes_under(tmp_path)


def test_plugin_is_registered_under_its_module_name() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    # With any other name, pytest would fail when a user also lists the module in `pytest_plugins` or with -p.
    assert project["entry-points"]["pytest11"] == {PLUGIN: PLUGIN}
