"""The store of a client that was given no address, and the temporary store that replaces it during an isolated test.

The pytest plugin sets `state` and writes the state file. The client, the command line and the adapters only read them.
"""

import os
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from kvstore.api.parsers.addresses import DEFAULT_ENDPOINTS
from kvstore.process.start_methods import is_pool_worker, is_started_by_multiprocessing, parent_pid

STORE_VARIABLES = ("KVSTORE_ENDPOINTS", "KVSTORE_FILE")
VARIABLE = "PYTEST_KVSTORE_ENDPOINTS"
"""The variable that passes the temporary store to subprocesses. It survives a test that unsets KVSTORE_* variables."""
STATE_FILE_VARIABLE = "PYTEST_KVSTORE_STATE_FILE"
"""The path of a file from which workers that outlive a test, and their children, learn the current store.

Its fields are separated by NUL: the process id of pytest, the temporary address, which is empty outside isolation, and
each value that the user's own STORE_VARIABLES have had.
"""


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
    return _state_of_test_run()[0] or _own_temporary_store()


def is_isolated_test_running() -> bool:
    """Return whether this process is isolated and is past its imports, so that the caller is a test or a fixture."""
    return state.address is not None and not state.is_importing


def default_endpoints() -> str:
    """Return the address to use when no variable selects a store."""
    return temporary_store() or DEFAULT_ENDPOINTS


def store_variables(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that select the store of a client without an address. An empty one counts as unset."""
    variables = {name: value for name in STORE_VARIABLES if (value := environ.get(name))}
    current, user_values = _state_of_test_run()
    if (current or user_values) and (own := _own_temporary_store()):
        # Only an address that a test has set stays. The imports of a worker may have loaded the user's one again.
        variables = {name: value for name, value in variables.items() if value not in (own, *user_values)}
    elif current:  # A test without isolation has started this worker.
        variables = {}
    return variables if variables and not state.is_importing else {"KVSTORE_ENDPOINTS": default_endpoints()}


def _own_temporary_store() -> str | None:
    return state.address or os.environ.get(VARIABLE) or None


def _state_of_test_run() -> tuple[str, list[str]]:
    """Return the temporary store that a worker must follow, and the user's own values. Other processes get neither.

    A worker that is isolated already and belongs to no pool, such as a server for several tests, keeps its store.
    """
    if not is_started_by_multiprocessing():
        return "", []
    pid, current, user_values = _read_state_file()
    follows = _own_temporary_store() is None or (pid == parent_pid() and is_pool_worker())
    return current if follows else "", user_values


def _read_state_file() -> tuple[int, str, list[str]]:
    if path := os.environ.get(STATE_FILE_VARIABLE):
        with suppress(FileNotFoundError):  # The test run has ended.
            pid, current, *user_values = os.fsdecode(Path(path).read_bytes()).split("\0")
            return int(pid), current, user_values
    return 0, "", []


def _join_running_test() -> None:
    """Isolate a program that starts during an isolated test, but has the environment of an earlier test's worker."""
    if is_started_by_multiprocessing() or _own_temporary_store():
        return
    _, current, user_values = _read_state_file()
    if current:
        os.environ[VARIABLE] = current
        for name in STORE_VARIABLES:
            if os.environ.get(name) in user_values:
                del os.environ[name]


_join_running_test()
