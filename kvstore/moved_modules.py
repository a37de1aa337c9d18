"""Lets pickles from earlier releases find the classes that have moved to other modules since.

A pickle names the module of each class, and applications keep pickled results in caches and task queues. One import
hook serves all the old module names, so that the source tree needs no placeholder file for each of them.
"""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType

_CURRENT_NAMES = {
    "kvstore.client.asynchronous": "kvstore.client.async_client",
    "kvstore.client.credentials": "kvstore.backends.credentials",
    "kvstore.client.events": "kvstore.backends.events",
    "kvstore.client.facade": "kvstore.client.sync.client",
    "kvstore.client.over_http": "kvstore.backends.cluster",
    "kvstore.client.over_http.store": "kvstore.backends.cluster.store",
    "kvstore.client.values": "kvstore.values",
    "kvstore.embedded": "kvstore.backends.file",
    "kvstore.embedded.file_store": "kvstore.backends.file.store",
    "kvstore.engines.store": "kvstore.backends.engines.store",
}
"""The current name of each module that the pickles of a release refer to, and of the packages above those modules."""


class _MovedModules:
    """An import finder and loader that creates a module under an old name, with the classes of the current module."""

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
        """Copy the classes of the current module into the module with the old name."""
        current = import_module(_CURRENT_NAMES[module.__name__])
        vars(module).update({name: value for name, value in vars(current).items() if isinstance(value, type)})


def install() -> None:
    """Make the old module names importable. Python asks the hook only for modules that it cannot find otherwise."""
    sys.meta_path.append(_MovedModules())
