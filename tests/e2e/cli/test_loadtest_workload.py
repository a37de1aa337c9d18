"""`kvstore loadtest` refuses a workload that it cannot obey. tests/e2e/loadtests/test_workloads.py has the runs."""

import pytest

from tests.support.cli_runner import Cli

REFUSALS = [
    ("--reads nan", "not a percentage"),
    ("--workload a --reads 0", "--reads cannot be combined with --workload"),
    ("--consistency weak", "--consistency needs a kvstore cluster"),
    ("--reads 101", "not a percentage"),
    ("--reads 0.95", "write 95 for 95%"),
    ("--keys 0", "'--keys'"),
    ("--value-bytes 99999999999", "'--value-bytes'"),
    ("--max-staleness 2d", "from 0s to 1d"),
    ("--max-staleness 0s -r 1", "-r cannot be combined with --max-staleness"),
    ("--max-staleness 1s --consistency weak", "cannot be combined with --consistency weak"),
    ("--max-staleness 1s --workload e", "a scan takes no bound"),
    ("--max-staleness 0s", "--max-staleness needs a kvstore cluster"),
    ("--workload c -w 2", "a workload without writes"),
    ("--reads 0 -r 2", "a workload without reads"),
    ("--join 127.0.0.1:9 --reads 0", "--join cannot be combined with --reads"),
    ("--keys 5 -- ReadMostlyUser", "needs the default mix"),
    ("--reads 5 -- --value-bytes=7", "needs the default mix"),
]


@pytest.mark.parametrize(
    ("arguments", "words"), [*REFUSALS[:3], *(pytest.param(*case, marks=pytest.mark.extended) for case in REFUSALS[3:])]
)
def test_wrong_workload_is_a_usage_error(tmp_path, arguments: str, words: str) -> None:
    result = Cli([f"file:{tmp_path}/store.db"])("loadtest", *arguments.split())
    assert (result.code, words in result.err) == (2, True), result.err
    assert list(tmp_path.iterdir()) == []
