"""Tests of loading the thresholds file and of checking measurements against it."""

from pathlib import Path

import pytest

from kvstore.loadtest.thresholds import (
    DEFAULT_FILE,
    RequestLimits,
    RequestStats,
    Thresholds,
    check_thresholds,
    load_thresholds,
)

STRONG = "GET /v1/kv [strong]"


def load_from_text(directory: Path, text: str) -> Thresholds:
    path = directory / "thresholds.toml"
    path.write_text(text)
    return load_thresholds(path)


def test_more_specific_section_overrides_a_general_one(tmp_path: Path) -> None:
    configured = load_from_text(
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

    assert configured.limits_for("other", "steps") == RequestLimits(1, 2, 0.1)
    assert configured.limits_for(STRONG, "steps") == RequestLimits(3, 2, 0.1, 7)
    assert configured.limits_for("other", "chaos") == RequestLimits(1, 4, 0.1)
    assert configured.limits_for(STRONG, "chaos") == RequestLimits(3, 4, 0.5, 7)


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
def test_threshold_passes_at_the_limit_and_fails_beyond_it(measured: RequestStats, broken: list[str]) -> None:
    configured = Thresholds(any=RequestLimits(5, 9, 0.1, 10))

    assert [row.broken for row in check_thresholds(configured, "", [measured])] == [broken]


def test_required_request_that_was_never_made_fails() -> None:
    configured = Thresholds(requests={STRONG: RequestLimits(requests_min=1), "optional": RequestLimits(p95_ms=1)})

    assert [(row.measured.name, row.broken) for row in check_thresholds(configured, "", [])] == [
        (STRONG, ["requests_min"])
    ]


def test_request_is_required_only_if_the_selected_users_make_it() -> None:
    configured = Thresholds(
        requests={STRONG: RequestLimits(requests_min=1), "POST /v1/locks [strong]": RequestLimits(requests_min=1)}
    )

    assert [row.measured.name for row in check_thresholds(configured, "", [], ["HotKeyUser"])] == [STRONG]
    assert [row.measured.name for row in check_thresholds(configured, "", [], ["LockUser"])] == [
        "POST /v1/locks [strong]"
    ]


@pytest.mark.parametrize("section", ["requests", "profiles.chaos.requests"])
def test_unknown_request_name_is_rejected_with_a_suggestion(tmp_path: Path, section: str) -> None:
    with pytest.raises(
        ValueError, match=r'Unknown request "GET /v1/kv \[srtong\]".* Did you mean "GET /v1/kv \[strong\]"'
    ):
        load_from_text(tmp_path, f'[{section}."GET /v1/kv [srtong]"]\np95_ms = 1')


def test_custom_user_classes_allow_any_request_name(tmp_path: Path) -> None:
    path = tmp_path / "thresholds.toml"
    path.write_text('[requests."GET /mine"]\np95_ms = 1')

    assert load_thresholds(path, users=["LockUser", "MyUser"]).limits_for("GET /mine", "") == RequestLimits(1)


def test_unknown_profile_is_rejected(tmp_path: Path) -> None:
    path = tmp_path / "thresholds.toml"
    path.write_text("[profiles.mine.any]\np95_ms = 1")

    for profile in ("", "steps", "mine"):
        load_thresholds(path, profile)
    with pytest.raises(ValueError, match=r'Unknown profile "choas".* Use one of: .*chaos, mine'):
        load_thresholds(path, "choas")


def test_missing_file_is_reported_with_its_name(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match=r"Cannot read .*missing.toml: No such file"):
        load_thresholds(tmp_path / "missing.toml")


@pytest.mark.parametrize(
    "text", ["[any]\np95 = 1", "any = 1", "[any]\np95_ms = 'fast'", "[any", "[any]\nfailures_max = 5"]
)
def test_invalid_file_is_rejected(tmp_path: Path, text: str) -> None:
    with pytest.raises(ValueError, match="Invalid thresholds file"):
        load_from_text(tmp_path, text)


def test_utf_16_file_with_crlf_is_accepted(tmp_path: Path) -> None:
    (tmp_path / "thresholds.toml").write_text("[any]\r\np95_ms = 1\r\n", "utf-16")

    assert load_thresholds(tmp_path / "thresholds.toml").any == RequestLimits(1)


def test_default_file_loads_and_names_only_known_profiles() -> None:
    configured = load_thresholds(DEFAULT_FILE)

    assert set(configured.profiles) <= {"steps", "spike", "soak", "chaos"}
    assert STRONG in configured.required_requests("steps")
