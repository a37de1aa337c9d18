"""The table and the exit code of the fault matrix (campaign.py)."""

import time

import pytest

from kvstore.cli.common.errors import ExitCode
from kvstore.tools.verify.history import OperationKind, Recorder
from tests.e2e.verify.campaign import TOGETHER, Row, exit_code, make_title, markdown, parse_arguments, verdicts_of


@pytest.mark.parametrize(
    ("row", "code"),
    [
        (Row("kill", {"set": "valid"}, evidence=["n1 reported n2 down"]), ExitCode.DONE),
        (Row("kill", {"set": "valid", "vote": "violated"}), ExitCode.VIOLATION),
        (Row("kill", {"set": "valid"}, liveness_failures=["n1 did not come back"]), ExitCode.VIOLATION),
        (Row("kill", {"set": "undecided"}), ExitCode.UNEXPECTED),
        (Row("kill", {"set": "valid"}, unobserved_faults=["kill"]), ExitCode.UNEXPECTED),
    ],
)
def test_exit_code_is_that_of_the_worst_row(row: Row, code: ExitCode) -> None:
    assert exit_code([Row("none", {"set": "valid"}), row]) == code


def test_each_workload_is_checked_separately() -> None:
    recorder = Recorder(time.monotonic)
    recorder.ok(recorder.begin(1, OperationKind.COUNT, "c", workload="counter"), value=7)
    recorder.ok(recorder.begin(1, OperationKind.VOTE, "v", value="a", workload="vote"), value="a")
    assert verdicts_of(recorder.history(), ["counter", "vote", "set"]) == {
        "counter": "violated",
        "vote": "valid",
        "set": "undecided",
    }


def test_row_keeps_the_worst_verdict_of_several_runs() -> None:
    row = Row("kill")
    for verdict in ("valid", "undecided", "valid"):
        row.record_verdict("set", verdict)
    assert row.verdicts == {"set": "undecided"}
    row.record_verdict("set", "violated")
    assert row.verdicts == {"set": "violated"}


def test_table_shows_violations_and_faults_without_observed_effect() -> None:
    options = parse_arguments(["--faults", "kill,wipe", "--workloads", "set,vote"])
    rows = [
        Row("kill", {"set": "valid", "vote": "violated"}, 10, 1, 2, 3, ["n1 reported n2 down"]),
        Row(TOGETHER, {"set": "valid", "vote": "valid"}, unobserved_faults=["wipe"]),
    ]
    table = markdown(rows, options, make_title(options)).splitlines()
    assert "seed 1" in table[0]
    assert table[4] == "| kill | valid | **VIOLATED** | 10 | 1 | 2 | 3 | n1 reported n2 down |"
    assert "NO EFFECT OBSERVED: wipe" in table[5]
