"""The address of a client that was given none, and the temporary store that replaces it during an isolated test.

The pytest plugin sets `state`. The client, the command line and the adapters only read it.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass

from kvstore.api.parsers.addresses import DEFAULT_ENDPOINTS

STORE_VARIABLES = ("KVSTORE_ENDPOINTS", "KVSTORE_FILE")
VARIABLE = "PYTEST_KVSTORE_ENDPOINTS"
"""The variable that passes the temporary store to subprocesses. It survives a test that unsets KVSTORE_* variables."""


@dataclass
class State:
    """The isolation of this process. It is kept in memory, because a test can clear the whole environment."""

    address: str | None = None
    """The address of the temporary store, or None if the process is not isolated."""
    is_importing: bool = False
    """True while pytest imports isolated modules, which may load the real address from a `.env` file."""


state = State()


def temporary_store() -> str | None:
    """Return the address of the temporary store if this process or its parent is isolated."""
    return state.address or os.environ.get(VARIABLE) or None


def is_isolated_test_running() -> bool:
    """Return whether this process is isolated and is past its imports, so that the caller is a test or a fixture."""
    return state.address is not None and not state.is_importing


def default_endpoints() -> str:
    """Return the address to use when no variable selects a store."""
    return temporary_store() or DEFAULT_ENDPOINTS


def store_variables(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that select the store of a client without an address. An empty one counts as unset."""
    variables = {name: value for name in STORE_VARIABLES if (value := environ.get(name))}
    return variables if variables and not state.is_importing else {"KVSTORE_ENDPOINTS": default_endpoints()}
