"""Lets programs and pickles from earlier releases find the names that have moved to other modules since.

A pickle names the module of each class, and applications keep pickled results in caches and task queues. Third-party
engines and users of `kvstore.verify` import the modules of version 0.1. One import hook serves all the old module
names, so that the source tree needs no placeholder file for each of them.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType

_CURRENT_NAMES = {
    "kvstore.addresses": "kvstore.api.parsers.addresses",
    "kvstore.api.addresses": "kvstore.api.parsers.addresses",
    "kvstore.api.connection_problems": "kvstore.api.failures.connection_problems",
    "kvstore.api.sessions": "kvstore.api.headers.sessions",
    "kvstore.client.asynchronous": "kvstore.client.async_client",
    "kvstore.client.credentials": "kvstore.backends.credentials",
    "kvstore.client.events": "kvstore.backends.events",
    "kvstore.client.facade": "kvstore.client.sync.client",
    "kvstore.client.over_http": "kvstore.backends.cluster",
    "kvstore.client.over_http.connections": "kvstore.engines.connections",
    "kvstore.client.over_http.store": "kvstore.backends.cluster.store",
    "kvstore.client.values": "kvstore.values",
    "kvstore.embedded": "kvstore.backends.file",
    "kvstore.embedded.file_store": "kvstore.backends.file.store",
    "kvstore.engines.address": "kvstore.backends.engines.address",
    "kvstore.engines.etcd": "kvstore.backends.engines.etcd",
    "kvstore.engines.store": "kvstore.backends.engines.store",
    "kvstore.verify.checkers.repeats": "kvstore.tools.verify.checkers.idempotency",
    **{
        f"kvstore.verify.{name}": f"kvstore.tools.verify.{name}"
        for name in (
            *("history", "judge", "verdict", "formats", "explain", "explain.minimal", "explain.timeline", "checkers"),
            *("checkers.bank", "checkers.convergence", "checkers.counters", "checkers.locks", "checkers.registers"),
            *("checkers.sessions", "checkers.sets", "checkers.votes", "checkers.watches"),
        )
    },
}
"""The current name of each module that older programs or pickles refer to, and of the packages above those modules."""
_RENAMED = {
    "kvstore.addresses": {"Address": "HostPort"},
    "kvstore.engines.address": {"GROUP": "ENTRY_POINT_GROUP", "engine_at": "resolve_engine"},
    "kvstore.verify.checkers.registers": {"Budget": "SearchBudget"},
    "kvstore.verify.explain.timeline": {"timeline": "render_timeline"},
    "kvstore.verify.formats": {"read_as": "read_history", "INITIAL": "INITIAL_VALUES"},
    "kvstore.verify.history": {
        "Collector": "HistoryBuilder",
        "beside_highest": "with_highest_predecessor",
        "events_of": "to_events",
        "in_order": "sort_by_invocation",
        "order_of": "version_number",
    },
    "kvstore.verify.judge": {"CHECKS": "CHECKERS"},
    "kvstore.verify.verdict": {
        "judgement_of": "make_result",
        "answered": "kvstore.tools.verify.describe:describe_completion",
        "asked": "kvstore.tools.verify.describe:describe_invocation",
        "told": "kvstore.tools.verify.describe:describe_operation",
        "rows_of": "kvstore.tools.verify.describe:table_rows",
        "COLUMNS": "kvstore.tools.verify.describe:COLUMNS",
    },
}
"""For each old module, the current names of what was renamed. `MODULE:NAME` refers to a name in another module."""


def old_names(module: str) -> Callable[[str], object]:
    """Return a `__getattr__` function for the old module `module`, which looks up each name in its current place."""

    def look_up(name: str) -> object:
        place, _, current = _RENAMED.get(module, {}).get(name, name).rpartition(":")
        found = (
            None if name.startswith("__") else getattr(import_module(place or _CURRENT_NAMES[module]), current, None)
        )
        if found is None or isinstance(found, ModuleType):  # A submodule is imported under its own old name.
            raise AttributeError(f"module {module!r} has no attribute {name!r}")
        return found

    return look_up


class _MovedModules:
    """An import finder and loader that creates a module under an old name, with the contents of the current module."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        """Return the specification of a moved module, or None for any other name."""
        if name not in _CURRENT_NAMES:
            return None
        is_package = any(other.startswith(f"{name}.") for other in _CURRENT_NAMES)
        # This class does not inherit from importlib.abc.Loader, because that module is slow to import.
        return ModuleSpec(name, self, is_package=is_package)  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        """Let Python create an empty module."""

    def exec_module(self, module: ModuleType) -> None:
        """Make the module with the old name forward its attributes to the current module."""
        vars(module)["__getattr__"] = old_names(module.__name__)


def install() -> None:
    """Make the old module names importable. Python asks the hook only for modules that it cannot find otherwise."""
    sys.meta_path.append(_MovedModules())
