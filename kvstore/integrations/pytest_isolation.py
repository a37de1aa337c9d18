"""The pytest hooks that keep the users of the kvstore fixtures away from the real store.

pytest_plugin.py loads this module and registers the hooks once it finds that a project uses a fixture. The hooks are
old-style wrappers, because pytest 7 can run with a version of pluggy that has no others.
"""

import atexit
import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path

import pytest

from kvstore.integrations.isolated_environment import IsolatedEnvironment


class Isolation:
    """Isolates each test that uses a kvstore fixture, and everything that it shares with other tests."""

    def __init__(self, fixture_names: frozenset[str], *, covers_whole_run: bool) -> None:
        self.environment = IsolatedEnvironment()
        self._fixture_names = fixture_names
        self._covers_whole_run = covers_whole_run
        self._is_test_isolated = covers_whole_run
        self._isolated_collectors: set[object] = set()
        self._isolated_fixtures: dict[object, set[str]] = {}
        """The names of the fixtures that isolated tests use, for each class, module, directory and the session."""
        self.environment.set_isolated(covers_whole_run)

    def add_collector(self, collector: pytest.Collector) -> None:
        """Isolate the imports that pytest runs to collect a file or a directory."""
        self._isolated_collectors.add(collector)

    def add_test(self, item: pytest.Item) -> None:
        """Isolate the fixtures that a test shares with other tests."""
        for node in item.listchain()[:-1]:
            self._isolated_fixtures.setdefault(node, set()).update(getattr(item, "fixturenames", ()))

    @pytest.hookimpl(hookwrapper=True, tryfirst=True)
    def pytest_collection(self) -> Iterator[None]:
        with self._importing(self._covers_whole_run):
            yield

    @pytest.hookimpl(hookwrapper=True, tryfirst=True)
    def pytest_make_collect_report(self, collector: pytest.Collector) -> Iterator[None]:
        file_or_directory = collector.getparent(pytest.File) or collector  # type: ignore[type-abstract]
        with self._importing(self._covers_whole_run or file_or_directory in self._isolated_collectors):
            yield

    @pytest.hookimpl(hookwrapper=True, tryfirst=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> Iterator[None]:
        uses_fixture = not self._fixture_names.isdisjoint(getattr(item, "fixturenames", ()))
        self._is_test_isolated = self._covers_whole_run or uses_fixture
        self.environment.set_isolated(self._is_test_isolated)
        yield
        self.environment.forget_test_store()

    @pytest.hookimpl(hookwrapper=True, tryfirst=True)
    def pytest_fixture_setup(self, request: pytest.FixtureRequest) -> Iterator[None]:
        """Set up and tear down a shared fixture on the same store, whichever tests come first and last."""
        if request.scope == "function" or self._covers_whole_run or not self._isolated_fixtures:
            yield
            return
        was_isolated = self.environment.is_isolated
        is_isolated = was_isolated or request.fixturename in self._isolated_fixtures.get(request.node, ())
        # Finalizers run in reverse order, so the two that are added here surround those of the fixture.
        request.addfinalizer(lambda: self.environment.set_isolated(self._is_test_isolated))
        self.environment.set_isolated(is_isolated)
        yield
        request.addfinalizer(lambda: self.environment.set_isolated(is_isolated))
        self.environment.set_isolated(was_isolated)

    @pytest.hookimpl(hookwrapper=True, tryfirst=True)
    def pytest_sessionfinish(self) -> Iterator[None]:
        self._is_test_isolated = self._covers_whole_run or bool(self._isolated_fixtures)
        self.environment.set_isolated(self._is_test_isolated)
        yield

    def finish(self, config: pytest.Config) -> None:
        """Give a program that called `pytest.main()` its settings back until it exits. pytest itself stays isolated."""
        program = Path(sys.argv[0] if sys.argv else "")
        is_pytest = program.stem in ("pytest", "py") or program.parts[-2:] == ("pytest", "__main__.py")
        if self.environment.is_isolated and not is_pytest and not hasattr(config, "workerinput"):
            self.environment.set_isolated(False)
            self.environment.restore_outer_run()
            atexit.register(self.environment.set_isolated, True)

    def _importing(self, is_isolated: bool) -> AbstractContextManager[None]:
        self.environment.set_isolated(is_isolated)
        return self.environment.importing() if is_isolated else nullcontext()
