"""Reads thresholds.toml, and compares the measurements of a load test with its limits."""

import difflib
import itertools
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Annotated, Any

import msgspec
from msgspec import Meta, Struct, field

from kvstore.api.parsers.text_files import read_toml
from kvstore.loadtest.profiles import CAPACITY, PROFILES
from kvstore.loadtest.request_names import MISSING, REQUESTS_BY_USER, general_names, is_sent_by, is_workload_request

DEFAULT_FILE = Path(__file__).with_name("thresholds.toml")
SCENARIO_USERS = ("scenario",)
"""The name that stands for a scenario's user classes, which may send any request, whatever they are called."""


class RequestLimits(Struct, forbid_unknown_fields=True, omit_defaults=True):
    """The limits for one request name. None means that there is no limit."""

    p95_ms: float | None = None
    p99_ms: float | None = None
    failures_max: Annotated[float, Meta(ge=0, le=1)] | None = None
    requests_min: int | None = None


class ThresholdSection(Struct, forbid_unknown_fields=True):
    """Default limits and limits by request name, either for one profile or for the whole thresholds file."""

    any: RequestLimits = field(default_factory=RequestLimits)
    requests: dict[str, RequestLimits] = field(default_factory=dict)


class Thresholds(ThresholdSection, forbid_unknown_fields=True):
    """The contents of a thresholds file: the common limits, and the overrides for each profile."""

    profiles: dict[str, ThresholdSection] = field(default_factory=dict)

    def limits_for(self, name: str, profile: str) -> RequestLimits:
        """Return the limits for a request in a profile.

        The profile's limits override the common ones. Within each, a request's own limits override those of `any`.
        """
        section = self.profiles.get(profile, ThresholdSection())
        merged: dict[str, Any] = {}
        for part in (self, section):
            for limits in filter(None, (part.any, *map(part.requests.get, general_names(name)))):
                merged |= msgspec.to_builtins(limits)
        if name.endswith(MISSING):  # These reads count towards the minimum of the request's own row.
            merged.pop("requests_min", None)
        return RequestLimits(**merged)

    def required_requests(self, profile: str, users: Iterable[str] = REQUESTS_BY_USER) -> list[str]:
        """Return the names of the requests that have a `requests_min` and that one of the user classes sends."""
        section = self.profiles.get(profile, ThresholdSection())
        names = dict.fromkeys([*self.requests, *section.requests])
        return [name for name in names if self.limits_for(name, profile).requests_min and is_sent_by(name, users)]


class RequestStats(Struct, frozen=True):
    """The request count, failure count and latencies that Locust measured for one request name."""

    name: str
    requests: int = 0
    failures: int = 0
    p95_ms: float = 0.0
    p99_ms: float = 0.0
    max_ms: float = 0.0

    @property
    def failure_share(self) -> float:
        """The fraction of the requests that failed, from 0 to 1."""
        return self.failures / self.requests if self.requests else 0.0


class ThresholdResult(Struct, frozen=True):
    """The measurements and limits of one request name, and the names of the limits that were not met."""

    measured: RequestStats
    limits: RequestLimits
    broken: list[str]


def load_thresholds(path: Path, profile: str = "", users: Iterable[str] = REQUESTS_BY_USER) -> Thresholds:
    """Read and validate a thresholds file.

    Args:
        path: The TOML file.
        profile: The profile of the run, or "" if the run has none.
        users: The class names of all available users.

    Raises:
        ValueError: The file is unreadable or invalid, or the profile is unknown. A limit for a request that no user
            sends is also an error, because that limit would always appear to be met.
    """
    try:
        thresholds = msgspec.convert(read_toml(path), Thresholds)
    except OSError as error:
        raise ValueError(f"Cannot read the thresholds file {path}: {error.strerror}") from error
    except ValueError as error:
        raise ValueError(f"Invalid thresholds file {path}: {error}") from error
    sections = (thresholds, *thresholds.profiles.values())
    for name in itertools.chain.from_iterable(section.requests for section in sections):
        if not is_sent_by(name, users) and not is_workload_request(name):
            raise ValueError(f'Unknown request "{name}" in {path}: no user sends it. {_suggestion(name)}')
    if profile and profile not in {*PROFILES, CAPACITY, *thresholds.profiles}:
        known = ", ".join(dict.fromkeys([*PROFILES, *thresholds.profiles]))
        raise ValueError(f'Unknown profile "{profile}": it is not built in or defined in {path}. Use one of: {known}')
    return thresholds


def load_scenario_thresholds(path: Path, profile: str) -> Thresholds:
    """Read a thresholds file for a user's scenario, whose request names are not known before it has run.

    A name must occur at least once, because a limit for a misspelt name would always be met. The names of the built-in
    users need not occur, so that the default file and its copies apply. Raises ValueError like load_thresholds().
    """
    thresholds = load_thresholds(path, profile, SCENARIO_USERS)
    for section in (thresholds, thresholds.profiles.get(profile, ThresholdSection())):
        for name, limits in section.requests.items():
            if is_sent_by(name) or is_workload_request(name):
                limits.requests_min = None
            elif thresholds.limits_for(name, profile).requests_min is None:
                limits.requests_min = 1
    return thresholds


def _suggestion(name: str) -> str:
    """Return a sentence that suggests the closest valid request name, or that lists all valid names."""
    names = dict.fromkeys(itertools.chain.from_iterable(REQUESTS_BY_USER.values()))
    near = difflib.get_close_matches(name, names, 1)
    return f'Did you mean "{near[0]}"?' if near else f"The valid names are: {', '.join(names)}"


def check_thresholds(
    thresholds: Thresholds, profile: str, measured: Iterable[RequestStats], users: Iterable[str] = REQUESTS_BY_USER
) -> list[ThresholdResult]:
    """Return a result for each request that was measured, and for each required request that was never sent."""
    by_name: Mapping[str, RequestStats] = {stats.name: stats for stats in measured}
    rows = []
    for name in dict.fromkeys([*by_name, *thresholds.required_requests(profile, users)]):
        limits = thresholds.limits_for(name, profile)
        stats = by_name.get(name) or RequestStats(name)
        missing = by_name.get(name + MISSING) or RequestStats(name)
        rows.append(ThresholdResult(stats, limits, _exceeded_limits(stats, limits, missing.requests)))
    return rows


def _exceeded_limits(stats: RequestStats, limits: RequestLimits, missing_reads: int) -> list[str]:
    broken = ["requests_min"] if stats.requests + missing_reads < (limits.requests_min or 0) else []
    for name, value in (("failures_max", stats.failure_share), ("p95_ms", stats.p95_ms), ("p99_ms", stats.p99_ms)):
        limit = getattr(limits, name)
        if limit is not None and value > limit:
            broken.append(name)
    return broken
