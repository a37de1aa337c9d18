"""Reads thresholds.toml and holds what was measured to it. Pure: whoever measured brings the figures."""

from __future__ import annotations

import difflib
import itertools
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Annotated

import msgspec
from msgspec import Meta, Struct, field

from kvstore.api.text_files import read_toml
from loadtests.profiles import PROFILES
from loadtests.request_names import REQUESTS_BY_USER, is_sent_by

DEFAULT_FILE = Path(__file__).with_name("thresholds.toml")


class RequestLimits(Struct, forbid_unknown_fields=True, omit_defaults=True):
    """Of one request name; None sets no limit."""

    p95_ms: float | None = None
    p99_ms: float | None = None
    failures_max: Annotated[float, Meta(ge=0, le=1)] | None = None
    requests_min: int | None = None


class ThresholdSection(Struct, forbid_unknown_fields=True):
    """The thresholds of a profile, which go before the common ones."""

    any: RequestLimits = field(default_factory=RequestLimits)
    requests: dict[str, RequestLimits] = field(default_factory=dict)


class Thresholds(ThresholdSection, forbid_unknown_fields=True):
    """The whole file."""

    profiles: dict[str, ThresholdSection] = field(default_factory=dict)

    def limits_for(self, name: str, profile: str) -> RequestLimits:
        """What holds for that request in that profile: the nearer word wins."""
        section = self.profiles.get(profile, ThresholdSection())
        merged = {}
        for limits in filter(None, (self.any, self.requests.get(name), section.any, section.requests.get(name))):
            merged |= msgspec.to_builtins(limits)
        return RequestLimits(**merged)

    def required_requests(self, profile: str, users: Iterable[str] = REQUESTS_BY_USER) -> list[str]:
        """Requests that must be there even if none was made: those that these users make."""
        section = self.profiles.get(profile, ThresholdSection())
        names = dict.fromkeys([*self.requests, *section.requests])
        return [name for name in names if self.limits_for(name, profile).requests_min and is_sent_by(name, users)]


class RequestStats(Struct, frozen=True):
    """What the report says of one request name."""

    name: str
    requests: int = 0
    failures: int = 0
    p95_ms: float = 0.0
    p99_ms: float = 0.0

    @property
    def failure_share(self) -> float:
        """0 to 1."""
        return self.failures / self.requests if self.requests else 0.0


class ThresholdResult(Struct, frozen=True):
    """One request name: measured, its limits, and which of them it broke."""

    measured: RequestStats
    limits: RequestLimits
    broken: list[str]


def load_thresholds(path: Path, profile: str = "", users: Iterable[str] = REQUESTS_BY_USER) -> Thresholds:
    """For a run of that profile, if it has one. users: all that there are, by their classes' names.

    Raises ValueError that says in a line what is wrong: a threshold that nothing is ever held to would seem kept.
    """
    try:
        thresholds = msgspec.convert(read_toml(path), Thresholds)
    except OSError as error:
        raise ValueError(f"the thresholds in {path} can't be read: {error.strerror}") from error
    except ValueError as error:
        raise ValueError(f"{path} is no file of thresholds: {error}") from error
    sections = (thresholds, *thresholds.profiles.values())
    for name in itertools.chain.from_iterable(section.requests for section in sections):
        if not is_sent_by(name, users):
            raise ValueError(f'{path} limits "{name}", which no user asks for{_suggestion(name)}')
    if profile and profile not in {*PROFILES, *thresholds.profiles}:
        known = ", ".join(dict.fromkeys([*PROFILES, *thresholds.profiles]))
        raise ValueError(f'{path} has no thresholds for a profile "{profile}"; there are {known}')
    return thresholds


def _suggestion(name: str) -> str:
    """What was probably meant."""
    names = dict.fromkeys(itertools.chain.from_iterable(REQUESTS_BY_USER.values()))
    near = difflib.get_close_matches(name, names, 1)
    return f'; did you mean "{near[0]}"?' if near else f"; there are {', '.join(names)}"


def check_thresholds(
    thresholds: Thresholds, profile: str, measured: Iterable[RequestStats], users: Iterable[str] = REQUESTS_BY_USER
) -> list[ThresholdResult]:
    """A row for each request that was made, or should have been by these users."""
    by_name: Mapping[str, RequestStats] = {stats.name: stats for stats in measured}
    rows = []
    for name in dict.fromkeys([*by_name, *thresholds.required_requests(profile, users)]):
        limits = thresholds.limits_for(name, profile)
        stats = by_name.get(name) or RequestStats(name)
        rows.append(ThresholdResult(stats, limits, _exceeded_limits(stats, limits)))
    return rows


def _exceeded_limits(stats: RequestStats, limits: RequestLimits) -> list[str]:
    broken = ["requests_min"] if stats.requests < (limits.requests_min or 0) else []
    for name, value in (("failures_max", stats.failure_share), ("p95_ms", stats.p95_ms), ("p99_ms", stats.p99_ms)):
        limit = getattr(limits, name)
        if limit is not None and value > limit:
            broken.append(name)
    return broken
