"""Parsers for the deployment files: the Dockerfile, YAML files, the Grafana dashboard and the alert rules."""

import json
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import yaml

from tests.support.repository import ROOT

DEPLOY = ROOT / "deploy"
RATE_INTERVAL = "$__rate_interval"
"""Grafana's variable for a time window that is long enough to contain several scrapes."""

_METRIC = re.compile(r"\b(?:up|(?:kvstore|process)_\w+)\b")
_MATCHERS = re.compile(r"\{([^}]*)\}")
_BY = re.compile(r"\bby \(([^)]*)\)")
_LEGEND = re.compile(r"\{\{(?: \$labels\.)?(\w+) ?\}\}")


def load_yaml(path: str) -> Any:
    """Parse a YAML file, given by its path from the repository root."""
    return yaml.safe_load((ROOT / path).read_text("utf-8"))


def dashboard() -> dict[str, Any]:
    """Return the parsed Grafana dashboard."""
    parsed: dict[str, Any] = json.loads((DEPLOY / "grafana/dashboards/kvstore.json").read_text("utf-8"))
    return parsed


@dataclass(frozen=True)
class Query:
    """One PromQL query of the dashboard or of an alert rule."""

    panel: str
    expression: str
    legend: str

    @property
    def metrics(self) -> set[str]:
        """The names of the metrics that the query reads."""
        return set(_METRIC.findall(_MATCHERS.sub("", self.expression)))

    @property
    def labels(self) -> set[str]:
        """The labels that the query filters on, groups by or shows in its legend."""
        filtered = {name for inside in _MATCHERS.findall(self.expression) for name in re.findall(r"(\w+)[=!]", inside)}
        grouped = {name.strip() for inside in _BY.findall(self.expression) for name in inside.split(",")}
        return filtered | grouped | set(_LEGEND.findall(self.legend))

    def expand_variables(self, window: str) -> str:
        """Return the expression with Grafana's variables replaced, to select all nodes and the given window."""
        return self.expression.replace(RATE_INTERVAL, window).replace("$instance", ".*")


def dashboard_queries() -> list[Query]:
    """Return the queries of all dashboard panels."""
    return [
        Query(panel["title"], target["expr"], target["legendFormat"])
        for panel in dashboard()["panels"]
        for target in panel.get("targets", ())
    ]


def alerts() -> list[dict[str, Any]]:
    """Return the Prometheus alert rules."""
    return [rule for group in load_yaml("deploy/prometheus/alerts.yml")["groups"] for rule in group["rules"]]


def alert_queries() -> list[Query]:
    """Return the queries of all alert rules."""
    return [Query(rule["alert"], rule["expr"], rule["annotations"]["summary"]) for rule in alerts()]


def dockerfile_stages() -> Iterator[tuple[str, str, list[str]]]:
    """Yield the name, the base image and the instructions of each stage of the Dockerfile."""
    text = re.sub(r"\\\n", " ", (ROOT / "Dockerfile").read_text("utf-8"))
    lines = [line for line in text.splitlines() if line and not line.startswith("#")]
    starts = [number for number, line in enumerate(lines) if line.startswith("FROM ")]
    for start, end in zip(starts, [*starts[1:], len(lines)], strict=True):
        _, base, _, name = lines[start].split()
        yield name, base, lines[start + 1 : end]


def stage_environment(stage: str) -> Mapping[str, str]:
    """Return the variables that a Dockerfile stage sets in its own ENV instructions."""
    lines = next(lines for name, _, lines in dockerfile_stages() if name == stage)
    pairs = [pair for line in lines if line.startswith("ENV ") for pair in line.split()[1:]]
    return dict(pair.split("=", 1) for pair in pairs)
