"""Switches the environment of a pytest process between the user's settings and a temporary store."""

import multiprocessing
import os
import shutil
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from kvstore.api.isolation import STATE_FILE_VARIABLE, STORE_VARIABLES, VARIABLE, state
from kvstore.integrations.fork_server import restart_on_changed_variables
from kvstore.process.forks import this_process

ENDPOINTS = "KVSTORE_ENDPOINTS"


class IsolatedEnvironment:
    """Owns the file store that isolated code uses outside of a test, such as in an import or in a class's setup.

    The class does not use pytest's `monkeypatch`, because a test shares that object and can undo its changes.
    """

    def __init__(self) -> None:
        self._owner = this_process()
        self._directory = Path(tempfile.mkdtemp(prefix="kvstore-tests-"))
        # Commands that only read require the file. An empty one avoids importing the client, which would load `ssl`
        # before a conftest.py can apply gevent's patches.
        path = self._directory / "store.db"
        path.touch(0o600)
        self._address = f"file:{path}"
        self._temporary_addresses = {self._address}
        self._user_variables: dict[str, str] | None = None
        self._outer_address = state.address  # It is set if an isolated test runs pytest in its own process.
        self._state_file = self._directory / "state"
        self._outer_state_file = os.environ.get(STATE_FILE_VARIABLE)
        self._user_values: set[str] = set()
        self._earlier_workers = set(multiprocessing.active_children())
        """The processes that cannot learn of the isolation, because they lack the path of the state file."""
        os.environ[STATE_FILE_VARIABLE] = str(self._state_file)
        restart_on_changed_variables()

    @property
    def is_isolated(self) -> bool:
        """True while the user's settings are hidden."""
        return self._user_variables is not None

    def set_isolated(self, is_isolated: bool) -> None:
        """Hide the user's settings, or restore them except for the variables that fixtures have set since.

        If the settings are already hidden, hiding them again leaves the variables as fixtures have set them.
        """
        if is_isolated and self._user_variables is None:
            self._user_variables = _variables()
            self._point_at(self._address)
        elif not is_isolated and self._user_variables is not None:
            _replace_variables(self._user_variables | self._changes())
            self._user_variables, state.address = None, self._outer_address
            self._write_state_file()

    @contextmanager
    def importing(self) -> Iterator[None]:
        """Isolate imports. The variables that they set count as the user's settings, and are hidden too."""
        self.set_isolated(True)
        was_importing, state.is_importing = state.is_importing, True
        try:
            yield
        finally:
            state.is_importing = was_importing
            self._user_variables = (self._user_variables or {}) | self._changes()
            self._point_at(self._address)

    @contextmanager
    def using(self, address: str) -> Iterator[None]:
        """Replace all KVSTORE_* variables with the address of one test's store."""
        if workers := self._earlier_workers.intersection(multiprocessing.active_children()):
            raise RuntimeError(
                f"Cannot isolate this test: the processes {', '.join(sorted(each.name for each in workers))} of "
                "multiprocessing started before the isolation, and would use your real store. Start them in a "
                "fixture, or set `usefixtures = kvstore_file` in pytest.ini."
            )
        self.set_isolated(True)
        variables, previous_address = _variables(), state.address
        self._temporary_addresses.add(address)
        self._point_at(address)
        try:
            yield
        finally:
            _replace_variables(variables)
            state.address = previous_address
            self._write_state_file()

    def forget_test_store(self) -> None:
        """Replace the address of a finished test's store, which `monkeypatch` restores if it is torn down last."""
        if self.is_isolated and os.environ.get(ENDPOINTS) in self._temporary_addresses:
            os.environ[ENDPOINTS] = self._address

    def restore_outer_run(self) -> None:
        """Have new workers follow the isolated test that has run pytest in its own process, if there is one."""
        if self._outer_address is not None and self._outer_state_file is not None:
            os.environ[STATE_FILE_VARIABLE] = self._outer_state_file

    def remove_store(self) -> None:
        """Delete the store's files, unless this process is a forked child of their owner."""
        if self._owner.is_current():
            shutil.rmtree(self._directory, ignore_errors=True)

    def _point_at(self, address: str) -> None:
        state.address = address
        _replace_variables({ENDPOINTS: address, VARIABLE: address})
        self._write_state_file()

    def _write_state_file(self) -> None:
        self._user_values.update(filter(None, map((self._user_variables or {}).get, STORE_VARIABLES)))
        new = self._state_file.with_suffix(".new")
        new.write_bytes(os.fsencode("\0".join([str(os.getpid()), state.address or "", *self._user_values])))
        new.replace(self._state_file)

    def _changes(self) -> dict[str, str]:
        return {name: value for name, value in _variables().items() if value not in self._temporary_addresses}


def _variables() -> dict[str, str]:
    return {name: value for name, value in os.environ.items() if name.startswith("KVSTORE_") or name == VARIABLE}


def _replace_variables(variables: Mapping[str, str]) -> None:
    os.environ.update(variables)  # This comes first, so that another thread never finds the address unset.
    for name in _variables().keys() - variables.keys():
        del os.environ[name]
