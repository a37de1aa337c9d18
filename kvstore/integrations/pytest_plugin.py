"""The fixtures `kvstore_file` and `kvstore_cluster`, and the hooks that keep their users away from the real store.

docs/guides/testing.md describes both. pytest loads this module in every test run on a machine where kvstore is
installed. The module therefore imports the rest of kvstore only when a project uses a fixture.
"""

from __future__ import annotations

import atexit
import sys
from collections.abc import Generator, Iterable, Iterator
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from kvstore.integrations.isolated_environment import IsolatedEnvironment
    from kvstore.integrations.testing import TemporaryCluster, TemporaryFileStore


@pytest.fixture
def kvstore_file(tmp_path_factory: pytest.TempPathFactory, pytestconfig: pytest.Config) -> Iterator[TemporaryFileStore]:
    """Provide an empty file store with a `client` and an `address`, and point KVSTORE_ENDPOINTS at it."""
    from kvstore.integrations.testing import TemporaryFileStore  # noqa: PLC0415

    environment = _isolation(pytestconfig).environment()
    with TemporaryFileStore(tmp_path_factory.mktemp("kvstore-file")) as store, environment.using(store.address):
        yield store


@pytest.fixture
def kvstore_cluster(
    tmp_path_factory: pytest.TempPathFactory, pytestconfig: pytest.Config
) -> Iterator[TemporaryCluster]:
    """Provide an empty three-node cluster with a `client` and an `address`, and point KVSTORE_ENDPOINTS at it.

    The test can call `stop()`, `kill()` and `start()` with the node names "n1", "n2" and "n3".
    """
    from kvstore.api.platforms import IS_POSIX  # noqa: PLC0415
    from kvstore.integrations.testing import TemporaryCluster  # noqa: PLC0415

    if not IS_POSIX:
        pytest.skip("kvstore nodes need Linux or macOS")
    environment = _isolation(pytestconfig).environment()
    with TemporaryCluster(tmp_path_factory.mktemp("kvstore-cluster")) as cluster, environment.using(cluster.address):
        yield cluster


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_load_initial_conftests(early_config: pytest.Config) -> Generator[None, object, object]:
    """Isolate the run before pytest imports a conftest.py, and before pytest-django loads the settings."""
    isolation = _isolation(early_config)
    with isolation.importing(isolation.covers_whole_run):
        return (yield)


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    """Start the isolation if a conftest.py has loaded this plugin, which is too late for the hook above."""
    _isolation(config)


class _Isolation:
    """The hooks that isolate each test that uses a kvstore fixture, and everything that it shares with other tests."""

    def __init__(self, config: pytest.Config) -> None:
        self.covers_whole_run = _has_kvstore_fixture(config.getini("usefixtures"))
        self._environment: IsolatedEnvironment | None = None
        self._is_test_isolated = self.covers_whole_run
        self._isolated_fixtures: dict[object, set[str]] = {}
        """The names of the fixtures that isolated tests use, for each class, module, directory and the session."""
        atexit.register(self._remove_store)  # Exit handlers run in reverse order, so those of the project run first.
        self._switch(self.covers_whole_run)

    def environment(self) -> IsolatedEnvironment:
        if self._environment is None:
            from kvstore.integrations.isolated_environment import IsolatedEnvironment  # noqa: PLC0415

            self._environment = IsolatedEnvironment()
        return self._environment

    def importing(self, is_isolated: bool) -> AbstractContextManager[None]:
        self._switch(is_isolated)
        return self.environment().importing() if is_isolated else nullcontext()

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_collection(self) -> Generator[None, object, object]:
        with self.importing(self.covers_whole_run):
            return (yield)

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_make_collect_report(self, collector: pytest.Collector) -> Generator[None, object, object]:
        """Isolate the import of a module if an autouse fixture gives its tests a kvstore fixture."""
        # pytest has no public way to list the autouse fixtures of a module before it has imported the module.
        manager = collector.session._fixturemanager  # noqa: SLF001
        fixtures = manager.getfixtureinfo(collector, None, None)  # type: ignore[arg-type]
        with self.importing(self.covers_whole_run or _has_kvstore_fixture(fixtures.names_closure)):
            return (yield)

    def pytest_collection_finish(self, session: pytest.Session) -> None:
        for item in session.items:
            if _has_kvstore_fixture(names := getattr(item, "fixturenames", ())):
                for node in item.listchain()[:-1]:
                    self._isolated_fixtures.setdefault(node, set()).update(names)

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> Generator[None, object, object]:
        self._is_test_isolated = self.covers_whole_run or _has_kvstore_fixture(getattr(item, "fixturenames", ()))
        self._switch(self._is_test_isolated)
        try:
            return (yield)
        finally:
            if self._environment is not None:
                self._environment.forget_test_store()

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_fixture_setup(self, request: pytest.FixtureRequest) -> Generator[None, object, object]:
        """Set up and tear down a shared fixture on the same store, whichever tests come first and last."""
        if request.scope == "function" or self.covers_whole_run or not self._isolated_fixtures:
            return (yield)
        was_isolated = self._is_isolated()
        is_isolated = was_isolated or request.fixturename in self._isolated_fixtures.get(request.node, ())
        # Finalizers run in reverse order, so the two that are added here surround those of the fixture.
        request.addfinalizer(lambda: self._switch(self._is_test_isolated))
        self._switch(is_isolated)
        try:
            return (yield)
        finally:
            request.addfinalizer(lambda: self._switch(is_isolated))
            self._switch(was_isolated)

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_sessionfinish(self) -> Generator[None, object, object]:
        self._is_test_isolated = self.covers_whole_run or bool(self._isolated_fixtures)
        self._switch(self._is_test_isolated)
        return (yield)

    def finish(self, config: pytest.Config) -> None:
        """Give a program that called `pytest.main()` its settings back until it exits. pytest itself stays isolated."""
        program = Path(sys.argv[0] if sys.argv else "")
        is_pytest = program.stem in ("pytest", "py") or program.parts[-2:] == ("pytest", "__main__.py")
        if self._is_isolated() and not is_pytest and not hasattr(config, "workerinput"):
            self._switch(False)
            atexit.register(self._switch, True)

    def _is_isolated(self) -> bool:
        return self._environment is not None and self._environment.is_isolated

    def _switch(self, is_isolated: bool) -> None:
        if is_isolated:
            self.environment().isolate()
        elif self._environment is not None:
            self._environment.release()

    def _remove_store(self) -> None:
        if self._environment is not None:
            self._environment.remove_store()


_ISOLATION = pytest.StashKey[_Isolation]()


def _isolation(config: pytest.Config) -> _Isolation:
    if _ISOLATION not in config.stash:
        config.stash[_ISOLATION] = isolation = _Isolation(config)
        config.pluginmanager.register(isolation, "kvstore-isolation")
        config.add_cleanup(lambda: isolation.finish(config))
    return config.stash[_ISOLATION]


def _has_kvstore_fixture(names: Iterable[str]) -> bool:
    return not {"kvstore_file", "kvstore_cluster"}.isdisjoint(names)
