"""The names under which `kvstore top`, the console and the metrics count the requests of each route.

A name follows the command or the client method that sends the request. It is a label value of kvstore_operations_total,
so a change needs a line in the changelog.
"""

from collections.abc import Mapping

from kvstore.api import paths
from kvstore.api.operations import ATOMIC, OPERATIONS
from kvstore.server.http.handlers.admin.membership import STEPS
from kvstore.server.metrics import NO_OPERATION

_MONITORING_PATHS = (
    *("/", "/livez", "/readyz", "/readyz/weak", "/metrics", "/openapi.json", paths.WHOAMI),
    *(paths.CLUSTER, f"{paths.CLUSTER}/homes", paths.CLUSTER_HEALTH, paths.PROGRESS),
    *(paths.STATS, f"{paths.STATS}/history", f"{paths.STATS}/tokens", paths.HOT_KEYS),
)
"""Probes, dashboards and clients poll these paths, so an idle cluster would seem busy if they counted as operations."""

_NAMES: Mapping[str, Mapping[str, str]] = {
    paths.KEYS: {spec.method: spec.name for spec in OPERATIONS.values() if spec.path == paths.KEYS},
    **{spec.path: {spec.method: spec.name} for spec in ATOMIC if spec.path != paths.KEYS},
    paths.LISTING: {"GET": "list", "DELETE": "delete prefix"},
    paths.COUNT: {"GET": "count"},
    paths.TXN: {"POST": "txn"},
    paths.BATCH: {"POST": "batch"},
    paths.CALLS: {"POST": "calls"},
    paths.WATCH: {"GET": "watch"},
    paths.WATCH_COMPARE: {"POST": "watch compare"},
    paths.WATCH_PROGRESS: {"POST": "watch progress"},
    paths.LOCKS: {"GET": "lock show", "POST": "lock acquire", "PUT": "lock renew", "DELETE": "lock release"},
    paths.HELD_LOCKS: {"GET": "lock list"},
    paths.BREAK_LOCK: {"POST": "lock break"},
    paths.ELECTIONS: {
        "GET": "election leader",
        "POST": "election campaign",
        "PUT": "election renew",
        "DELETE": "election resign",
    },
    paths.OBSERVE: {"GET": "election observe"},
    paths.VOTES: {"GET": "vote show", "POST": "vote propose"},
    f"{paths.HISTORY}/": {"GET": "history", "DELETE": "history erase"},
    paths.HISTORY: {"GET": "rollback plan", "DELETE": "history erase prefix"},
    paths.CHANGES: {"GET": "history changes"},
    paths.POLICIES: {"GET": "policy list", "PUT": "policy set", "PATCH": "policy update", "DELETE": "policy remove"},
    paths.POLICY_HARMS: {"POST": "policy preview"},
    paths.USAGE: {"GET": "usage"},
    paths.REPLICAS: {"GET": "replicas compare"},
    f"{paths.REPLICAS}/values": {"GET": "replicas values"},
    f"{paths.CLUSTER}/partitions": {"GET": "replicas"},
    paths.COPY_MARKS: {"GET": "copy show marks", "POST": "copy add mark"},
    paths.COPY_SOURCES: {"GET": "copy list sources", "PUT": "copy save source"},
    paths.PROMOTION: {"PUT": "promote", "DELETE": "demote"},
    "/v1/repair": {"POST": "repair"},
    **{f"{paths.CLUSTER}/{step}": {"POST": f"cluster {step}"} for step in STEPS},
    paths.PLAN: {"GET": "cluster plan"},
    paths.COMMIT: {"POST": "cluster commit"},
    paths.ABORT: {"POST": "cluster abort"},
    paths.RECOVER: {"POST": "cluster recover"},
    paths.SNAPSHOTS: {"POST": "snapshot create"},
    f"{paths.SNAPSHOTS}/": {"POST": "snapshot read", "DELETE": "snapshot delete"},
    paths.RESTORE: {"POST": "restore"},
    paths.ACCEPT_PARTIAL: {"POST": "restore accept partial"},
    paths.TOKENS: {"GET": "token list", "POST": "token create"},
    f"{paths.TOKENS}/": {"PATCH": "token extend", "POST": "token rotate", "DELETE": "token revoke"},
    "*": {"OPTIONS": NO_OPERATION},
    **{path: {"GET": NO_OPERATION} for path in _MONITORING_PATHS},
}
"""The name of each route, by path and method."""


def operation_name(method: str, path: str) -> str:
    """Return the name of a route. A route that has none gets its method and path, which fails a test."""
    if path.startswith(paths.CONSOLE):
        return NO_OPERATION
    return _NAMES.get(path, {}).get(method, f"{method} {path}")
