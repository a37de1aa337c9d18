"""Names the policy that has made a failed request stronger than its caller asked for.

Only the policies of keys that the caller may use in the request count. Their prefixes are no secret to that caller,
because its own keys begin with them.
"""

from collections.abc import Iterator
from functools import cached_property
from typing import NamedTuple

from kvstore.cluster.model.consistency import LOCAL, Level, majority
from kvstore.cluster.model.consistency_policies import ConsistencyPolicies, replica_count
from kvstore.cluster.model.policy_settings import SettingValue
from kvstore.errors import KvstoreError
from kvstore.server.http.parsing.parameters import QueryParams
from kvstore.server.http.parsing.policy_defaults import KeyUse
from kvstore.server.http.responses.problems import Problem

_TOO_FEW_REPLICAS = ("quorum-unavailable", "timeout", "outcome-unknown")


class _Setting(NamedTuple):
    key: bytes
    name: str
    value: SettingValue


class PolicyCauses:
    """The policies of the keys of one request, compared with what the request would do without them."""

    def __init__(self, index: ConsistencyPolicies, use: KeyUse, query: QueryParams, node_level: Level, n: int) -> None:
        """`query` must have been parsed with PolicyDefaults, so that it tells which options the caller has named."""
        self._index, self._use, self._named, self._n = index, use, query.named, n
        if "consistency" in query.named or query.max_staleness_s is not None:
            self._is_strong = query.level is Level.STRONG
        else:
            self._is_strong = use.needs_strong or node_level is Level.STRONG

    def explain_outage(self, problem: Problem, operation: KeyUse | None = None) -> None:
        """Name the policy in an error about too few replicas. `operation` is the part of the request that failed."""
        needed = problem.fields.get("needed", 0)
        if problem.code not in _TOO_FEW_REPLICAS or problem.fields.keys() & {"policy", "lost_version"}:
            return
        if "site" in problem.fields:
            for setting in self._all_settings if operation is None else self._settings(operation):
                if setting.value == LOCAL:
                    self._name(problem, setting, "the request needs a majority at this site")
                    break
            return
        if needed <= (majority(self._n) if self._is_strong else 1):
            return
        own = self._all_settings if operation is None else self._settings(operation)
        unrelated = () if operation is None else ("w", "writes_need") if operation.reads else ("r",)
        shared = (each for each in self._all_settings if each.name not in unrelated or each.value == "strong")
        for settings, subject in ((own, "the request"), (shared, "every key of the request")):
            for setting in settings:
                if replica_count(setting.value, self._n) >= min(needed, self._n):
                    self._name(problem, setting, f"{subject} needs {needed} replicas")
                    return
        if local := [each for each in self._all_settings if each.value == LOCAL and each.name not in unrelated]:
            self._name(problem, local[0], f"a request that also has other defaults needs {needed} replicas")

    def explain_level(self, error: KvstoreError) -> Problem:
        """Name the policy in an error that a request gets only at the strong level, unless it chose that level."""
        problem = Problem.from_error(error)
        if not self._is_strong and (found := [each for each in self._all_settings if each.value == "strong"]):
            self._name(problem, found[0], "the request is strong")
        return problem

    @cached_property
    def _all_settings(self) -> list[_Setting]:
        """The settings of the whole request, with one key for each value, because a batch has many failures."""
        return [*{(each.name, each.value): each for each in self._settings(self._use)}.values()]

    def _settings(self, use: KeyUse) -> Iterator[_Setting]:
        """Yield the settings that apply to some keys, beginning with those that a request cannot override."""
        for name, keys in (
            ("writes_need", use.writes),
            ("keep_versions", use.writes),
            ("w", use.writes),
            ("r", use.reads),
            ("consistency", (*use.writes, *use.reads)),
        ):
            for key in () if name in self._named else keys:
                if value := getattr(self._index.policy_of(key), name):
                    yield _Setting(key, name, "strong" if name == "keep_versions" else value)

    def _name(self, problem: Problem, setting: _Setting, effect: str) -> None:
        demand = self._index.demand_on(setting.key, setting.name)
        sentence = f" Because {demand}, {effect}."
        problem.detail += sentence
        problem.detail_if_unhealthy += sentence if problem.detail_if_unhealthy else ""
        problem.fields = {**problem.fields, "policy": demand.prefix}
