"""The summary and the HTML report say why a load test did not pass."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from kvstore.loadtest.report import POINTS_MAX, render_report
from kvstore.loadtest.steps import Capacity, Step
from kvstore.loadtest.thresholds import RequestLimits, RequestStats, ThresholdResult
from kvstore.loadtest.verdict import LoadTestVerdict, VerifierResult
from tests.support.console import launch_browser

MARKUP = "<img src=x onerror=alert(1)>[/bold]"
SLOW = ThresholdResult(RequestStats("GET k", 100, 0, 9, 12, 3000), RequestLimits(p95_ms=5), ["p95_ms"])
FAST = replace(SLOW, broken=[])
FAILED = LoadTestVerdict("soak", [SLOW], [], seconds=10)
STEP = Step(offered_rate=10, achieved_rate=10, seconds=1, requests=10, failures=0, p50_ms=1, p99_ms=2, max_ms=3)
WITH_MARKUP = LoadTestVerdict(
    MARKUP,
    [replace(SLOW, measured=replace(SLOW.measured, name=MARKUP))],
    [VerifierResult("promises", "undecided", MARKUP)],
    [MARKUP],
    [MARKUP],
    workload=[MARKUP],
    steps=[STEP],
    capacity=Capacity(10, 20, "store"),
)


@pytest.mark.parametrize(
    ("verdict", "start"),
    [
        (replace(FAILED, rows=[FAST]), "Passed: 100 requests in 10 s, 10 a second, 0 failed"),
        (FAILED, "Failed: 1 limit was missed (p95_ms). 100 requests in 10 s, 10 a second"),
        (
            replace(FAILED, problems=["Lost workers"]),
            "Inconclusive: the test did not run as planned. 100 requests in 10 s, 10 a second",
        ),
    ],
)
def test_summary_gives_the_reason_and_the_maximum(verdict: LoadTestVerdict, start: str) -> None:
    assert verdict.summary() == f"{start}, maximum 3,000 ms"


def test_report_opens_with_the_verdict_the_missed_limits_and_the_warnings(tmp_path: Path) -> None:
    page = render_report(replace(FAILED, warnings=["Busy."], workload=["95% reads."], steps=[STEP]), tmp_path / "none")
    parts = ["Verdict: Failed", "GET k: p95 was 9 ms, and the limit is 5 ms.", "Busy.", "95% reads.", "<svg", "<table"]
    assert sorted(parts, key=page.index) == parts


def test_report_explains_limits_only_if_it_shows_one(tmp_path: Path) -> None:
    unlimited = replace(FAILED, rows=[replace(FAST, limits=RequestLimits())])
    assert "is the limit" in render_report(FAILED, tmp_path / "none")
    assert "is the limit" not in render_report(unlimited, tmp_path / "none")


def test_report_escapes_the_text_of_users(tmp_path: Path) -> None:
    page = render_report(WITH_MARKUP, tmp_path / "none")
    assert ("<img" in page, page.count("&lt;img")) == (False, 6)


def test_plot_of_a_long_run_is_bounded_and_keeps_its_worst_second(tmp_path: Path) -> None:
    rows = [f"{second},,Aggregated,1,{7777 if second == 1234 else 2},{50 * second}" for second in range(1, 5000)]
    header = "Timestamp,Type,Name,50%,99%,Total Request Count"
    (tmp_path / "history.csv").write_text("\n".join([header, "0,,Aggregated,N/A,N/A,0", *rows, "5000,,Aggregated,5"]))
    page = render_report(FAILED, tmp_path / "history.csv")
    assert "50: 7777" in page
    assert page.count('<g class="dots">') in range(POINTS_MAX, 2 * POINTS_MAX + 1)


@pytest.mark.extended
def test_browser_shows_the_report_without_any_other_request(tmp_path: Path) -> None:
    (report := tmp_path / "report.html").write_text(render_report(WITH_MARKUP, tmp_path / "none"))
    requested: list[str] = []
    with launch_browser() as browser:
        page = browser.new_page()
        page.on("request", lambda request: requested.append(request.url))
        page.goto(report.as_uri())
        assert page.inner_text("body").startswith("Verdict: Inconclusive")
        assert page.get_by_role("cell", name=MARKUP).is_visible()
        assert page.locator("svg .dot").first.is_visible()
    assert requested == [report.as_uri()]
