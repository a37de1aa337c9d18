"""`kvstore loadtest` rejects wrong options before it starts anything. tests/e2e/loadtests has the runs."""

import subprocess
import sys

import pytest

from tests.support.cli_runner import Cli
from tests.support.cluster_harness import clean_environment


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ("--profile chaos", "--profile chaos needs --local"),
        ("--local --endpoints http://127.0.0.1:9", "--local cannot be combined with --endpoints"),
        ("--listen 0.0.0.0:9 --endpoints etcd://app:secret@127.0.0.1:9", "to the workers in plain text"),
        ("--profile levels --web", "--profile levels cannot be combined with --web"),
        ("--join 127.0.0.1:9 --users 5", "--join cannot be combined with --users"),
        ("--time 0s", "must be more than zero"),
        ("--profile capacity --p99 0ms", "must be more than zero"),
        ("-- --spawn 5", "Locust has no --spawn"),
        ("-- --key-prefix app/", "Put --prefix before -- instead"),
        ("--rate 5 -- --spawn-rate 1", "needs a load that is set by --users"),
        ("-- --client-share 0", "needs a kvstore cluster"),
    ],
)
def test_wrong_combination_is_a_usage_error(tmp_path, arguments: str, words: str) -> None:
    result = Cli([f"file:{tmp_path}/store.db"])("loadtest", *arguments.split())
    assert (result.code, words in result.err) == (2, True), result.err
    assert list(tmp_path.iterdir()) == []


def test_missing_extra_is_named() -> None:
    program = "import sys; sys.modules['locust'] = None; from kvstore.cli.main import main; sys.exit(main())"
    command = [sys.executable, "-c", program, "loadtest", "--local"]
    result = subprocess.run(command, env=clean_environment(), capture_output=True, text=True, check=False)
    assert (result.returncode, "pip install '.[loadtest]'" in result.stderr) == (2, True), result.stderr


def test_short_run_on_a_file_ignores_locusts_configuration_and_removes_its_keys(tmp_path) -> None:
    for name in ("locust.conf", ".locust.conf"):  # Locust looks in its working directory and in the home directory.
        (tmp_path / name).write_text("tags = [checkout]")
    (tmp_path / "lenient.toml").write_text("[any]\nfailures_max = 0")
    settings = {"KVSTORE_LOADTEST_THRESHOLDS": str(tmp_path / "lenient.toml"), "HOME": str(tmp_path)}
    settings["LOCUST_TAGS"] = "checkout"
    cli = Cli([f"file:{tmp_path}/store.db"], settings)
    result = cli("loadtest", "--profile=soak", "--time=1s", "--users=6", f"--report={tmp_path}", "--", "--no-judge")
    assert result.code == 0, result.out.decode() + result.err
    assert "Not used: LOCUST_TAGS, ~/.locust.conf" in result.err
    assert int(cli("count", "").out) == 0
