"""The file of thresholds, what breaks one, and the exit code."""

from __future__ import annotations

from pathlib import Path

import pytest

from loadtests.thresholds import (
    DEFAULT_FILE,
    RequestLimits,
    RequestStats,
    ThresholdResult,
    Thresholds,
    check_thresholds,
    load_thresholds,
)
from loadtests.verdict import LoadTestExitCode, LoadTestVerdict, print_verdict, read_verdict
from loadtests.verifier import VerifierResult

STRONG = "GET /v1/kv [strong]"


def thresholds(folder: Path, text: str) -> Thresholds:
    path = folder / "thresholds.toml"
    path.write_text(text)
    return load_thresholds(path)


def test_the_nearer_word_goes_first(tmp_path: Path) -> None:
    told = thresholds(
        tmp_path,
        f"""
        [any]
        p95_ms = 1
        p99_ms = 2
        failures_max = 0.1
        [requests."{STRONG}"]
        p95_ms = 3
        requests_min = 7
        [profiles.chaos.any]
        p99_ms = 4
        [profiles.chaos.requests."{STRONG}"]
        failures_max = 0.5
        """,
    )

    assert told.limits_for("other", "steps") == RequestLimits(1, 2, 0.1)
    assert told.limits_for(STRONG, "steps") == RequestLimits(3, 2, 0.1, 7)
    assert told.limits_for("other", "chaos") == RequestLimits(1, 4, 0.1)
    assert told.limits_for(STRONG, "chaos") == RequestLimits(3, 4, 0.5, 7)


@pytest.mark.parametrize(
    ("measured", "broken"),
    [
        (RequestStats(STRONG, 10, 1, 5.0, 9.0), []),
        (RequestStats(STRONG, 9, 0, 5.0, 9.0), ["requests_min"]),
        (RequestStats(STRONG, 10, 2, 5.0, 9.0), ["failures_max"]),
        (RequestStats(STRONG, 10, 0, 5.1, 9.0), ["p95_ms"]),
        (RequestStats(STRONG, 10, 0, 5.1, 9.1), ["p95_ms", "p99_ms"]),
    ],
)
def test_at_the_limit_is_kept_and_beyond_it_is_broken(measured: RequestStats, broken: list[str]) -> None:
    told = Thresholds(any=RequestLimits(5, 9, 0.1, 10))

    assert [row.broken for row in check_thresholds(told, "", [measured])] == [broken]


def test_a_request_that_nobody_made_is_missed() -> None:
    told = Thresholds(requests={STRONG: RequestLimits(requests_min=1), "optional": RequestLimits(p95_ms=1)})

    assert [(row.measured.name, row.broken) for row in check_thresholds(told, "", [])] == [(STRONG, ["requests_min"])]


def test_a_request_that_the_chosen_users_do_not_make_is_not_missed() -> None:
    told = Thresholds(
        requests={STRONG: RequestLimits(requests_min=1), "POST /v1/locks [strong]": RequestLimits(requests_min=1)}
    )

    assert [row.measured.name for row in check_thresholds(told, "", [], ["HotKeyUser"])] == [STRONG]
    assert [row.measured.name for row in check_thresholds(told, "", [], ["LockUser"])] == ["POST /v1/locks [strong]"]


@pytest.mark.parametrize("section", ["requests", "profiles.chaos.requests"])
def test_a_request_that_nobody_can_make_is_refused(tmp_path: Path, section: str) -> None:
    with pytest.raises(
        ValueError, match=r'Unknown request "GET /v1/kv \[srtong\]".* Did you mean "GET /v1/kv \[strong\]"'
    ):
        thresholds(tmp_path, f'[{section}."GET /v1/kv [srtong]"]\np95_ms = 1')


def test_users_of_somebody_elses_may_make_any_request(tmp_path: Path) -> None:
    path = tmp_path / "thresholds.toml"
    path.write_text('[requests."GET /mine"]\np95_ms = 1')

    assert load_thresholds(path, users=["LockUser", "MyUser"]).limits_for("GET /mine", "") == RequestLimits(1)


def test_a_profile_that_is_not_there_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "thresholds.toml"
    path.write_text("[profiles.mine.any]\np95_ms = 1")

    for profile in ("", "steps", "mine"):
        load_thresholds(path, profile)
    with pytest.raises(ValueError, match=r'Unknown profile "choas".* Use one of: .*chaos, mine'):
        load_thresholds(path, "choas")


def test_a_missing_file_is_refused_in_words(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match=r"Cannot read .*missing.toml: No such file"):
        load_thresholds(tmp_path / "missing.toml")


@pytest.mark.parametrize(
    "text", ["[any]\np95 = 1", "any = 1", "[any]\np95_ms = 'fast'", "[any", "[any]\nfailures_max = 5"]
)
def test_a_file_that_means_nothing_is_refused(tmp_path: Path, text: str) -> None:
    with pytest.raises(ValueError, match="Invalid thresholds file"):
        thresholds(tmp_path, text)


def test_a_file_of_windows_is_read(tmp_path: Path) -> None:
    (tmp_path / "thresholds.toml").write_text("[any]\r\np95_ms = 1\r\n", "utf-16")

    assert load_thresholds(tmp_path / "thresholds.toml").any == RequestLimits(1)


def test_ours_can_be_read_and_names_every_profile_that_needs_more_room() -> None:
    told = load_thresholds(DEFAULT_FILE)

    assert set(told.profiles) <= {"steps", "spike", "soak", "chaos"}
    assert STRONG in told.required_requests("steps")


KEPT = ThresholdResult(RequestStats("r", 1, 0, 1, 1), RequestLimits(), [])
BROKEN = ThresholdResult(RequestStats("r", 1, 0, 9, 9), RequestLimits(5), ["p95_ms"])


@pytest.mark.parametrize(
    ("rows", "verdicts", "troubles", "code"),
    [
        ([KEPT], ["held"], [], LoadTestExitCode.PASSED),
        ([KEPT, BROKEN], ["held"], [], LoadTestExitCode.FAILED),
        ([KEPT], ["held", "undecided"], [], LoadTestExitCode.FAILED),
        ([KEPT], ["held"], ["no node came back"], LoadTestExitCode.FAILED),
        ([KEPT], ["undecided", "violated"], [], LoadTestExitCode.VIOLATED),
        ([BROKEN], ["violated"], ["no node came back"], LoadTestExitCode.VIOLATED),
    ],
)
def test_the_exit_code(
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    rows: list[ThresholdResult],
    verdicts: list[str],
    troubles: list[str],
    code: LoadTestExitCode,
) -> None:
    verdict = LoadTestVerdict(
        "steps",
        rows,
        [
            VerifierResult("promises", one, "[seen]")  # type: ignore[arg-type]
            for one in verdicts
        ],
        troubles,
    )
    verdict.write(tmp_path / "verdict.json")

    assert verdict.exit_code == code
    assert read_verdict(tmp_path / "verdict.json") == verdict
    print_verdict(verdict)
    said = capsys.readouterr().out
    assert "[seen]" in said
    assert ("failed: p95_ms" in said) == (BROKEN in rows)
    assert all(trouble in said for trouble in troubles)
