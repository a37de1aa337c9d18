"""Switches the environment of a pytest process between the user's settings and a temporary store."""

from __future__ import annotations

import os
import shutil
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from kvstore.api.isolation import VARIABLE, state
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
            _point_at(self._address)
        elif not is_isolated and self._user_variables is not None:
            _replace_variables(self._user_variables | self._changes())
            self._user_variables, state.address = None, self._outer_address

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
            _point_at(self._address)

    @contextmanager
    def using(self, address: str) -> Iterator[None]:
        """Replace all KVSTORE_* variables with the address of one test's store."""
        self.set_isolated(True)
        variables, previous_address = _variables(), state.address
        self._temporary_addresses.add(address)
        _point_at(address)
        try:
            yield
        finally:
            _replace_variables(variables)
            state.address = previous_address

    def forget_test_store(self) -> None:
        """Replace the address of a finished test's store, which `monkeypatch` restores if it is torn down last."""
        if self.is_isolated and os.environ.get(ENDPOINTS) in self._temporary_addresses:
            os.environ[ENDPOINTS] = self._address

    def remove_store(self) -> None:
        """Delete the store's files, unless this process is a forked child of their owner."""
        if self._owner.is_current():
            shutil.rmtree(self._directory, ignore_errors=True)

    def _changes(self) -> dict[str, str]:
        return {name: value for name, value in _variables().items() if value not in self._temporary_addresses}


def _variables() -> dict[str, str]:
    return {name: value for name, value in os.environ.items() if name.startswith("KVSTORE_") or name == VARIABLE}


def _point_at(address: str) -> None:
    state.address = address
    _replace_variables({ENDPOINTS: address, VARIABLE: address})


def _replace_variables(variables: Mapping[str, str]) -> None:
    os.environ.update(variables)  # This comes first, so that another thread never finds the address unset.
    for name in _variables().keys() - variables.keys():
        del os.environ[name]
