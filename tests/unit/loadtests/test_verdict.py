"""Tests of the verdict of a load test."""

from pathlib import Path

import pytest

from kvstore.loadtest.thresholds import (
    RequestLimits,
    RequestStats,
    ThresholdResult,
)
from kvstore.loadtest.verdict import LoadTestExitCode, LoadTestVerdict, print_verdict, read_verdict
from kvstore.loadtest.verifier import VerifierResult

PASSED = ThresholdResult(RequestStats("r", 1, 0, 1, 1), RequestLimits(), [])
FAILED = ThresholdResult(RequestStats("r", 1, 0, 9, 9), RequestLimits(5), ["p95_ms"])


@pytest.mark.parametrize(
    ("rows", "verdicts", "problems", "code"),
    [
        ([PASSED], ["held"], [], LoadTestExitCode.PASSED),
        ([PASSED, FAILED], ["held"], [], LoadTestExitCode.FAILED),
        ([PASSED], ["held", "undecided"], [], LoadTestExitCode.FAILED),
        ([PASSED], ["held"], ["no node came back"], LoadTestExitCode.FAILED),
        ([PASSED], ["undecided", "violated"], [], LoadTestExitCode.VIOLATED),
        ([FAILED], ["violated"], ["no node came back"], LoadTestExitCode.VIOLATED),
    ],
)
def test_exit_code_and_report_reflect_thresholds_checks_and_problems(
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    rows: list[ThresholdResult],
    verdicts: list[str],
    problems: list[str],
    code: LoadTestExitCode,
) -> None:
    verdict = LoadTestVerdict(
        "steps",
        rows,
        [
            VerifierResult("promises", check_verdict, "[seen]")  # type: ignore[arg-type]
            for check_verdict in verdicts
        ],
        problems,
    )
    verdict.write(tmp_path / "verdict.json")

    assert verdict.exit_code == code
    assert read_verdict(tmp_path / "verdict.json") == verdict
    print_verdict(verdict)
    output = capsys.readouterr().out
    assert "[seen]" in output
    assert ("failed: p95_ms" in output) == (FAILED in rows)
    assert all(problem in output for problem in problems)
