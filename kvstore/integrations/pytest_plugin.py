"""The fixtures `kvstore_file` and `kvstore_cluster`, and the hooks that find out whether a project uses them.

docs/guides/testing.md describes the fixtures. pytest loads this module in every test run on a machine where kvstore is
installed, whatever the version of pytest. The hooks here therefore only observe, through the public interface that
pytest 7 already had, and the rest of kvstore is imported only when a project uses a fixture.
"""

from __future__ import annotations  # Older releases of pytest evaluate the annotations of fixtures and hooks.

import atexit
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, nullcontext
from typing import TYPE_CHECKING, cast

import pytest

if TYPE_CHECKING:
    from kvstore.integrations.pytest_isolation import Isolation
    from kvstore.integrations.testing import TemporaryCluster, TemporaryFileStore

_FIXTURE_NAMES = frozenset({"kvstore_file", "kvstore_cluster"})
_ISOLATION_PLUGIN = "kvstore-isolation"

# Exit handlers run in reverse order. This one is registered before those of the project, which may still use a store.
_store_removals = ExitStack()
atexit.register(_store_removals.close)


@pytest.fixture
def kvstore_file(tmp_path_factory: pytest.TempPathFactory, pytestconfig: pytest.Config) -> Iterator[TemporaryFileStore]:
    """Provide an empty file store with a `client` and an `address`, and point KVSTORE_ENDPOINTS at it."""
    from kvstore.integrations.testing import TemporaryFileStore  # noqa: PLC0415

    environment = _isolation(pytestconfig).environment
    with TemporaryFileStore(tmp_path_factory.mktemp("kvstore-file")) as store, environment.using(store.address):
        yield store


@pytest.fixture
def kvstore_cluster(
    tmp_path_factory: pytest.TempPathFactory, pytestconfig: pytest.Config
) -> Iterator[TemporaryCluster]:
    """Provide an empty three-node cluster with a `client` and an `address`, and point KVSTORE_ENDPOINTS at it.

    The test can call `stop()`, `kill()` and `start()` with the node names "n1", "n2" and "n3".
    """
    from kvstore.integrations.testing import TemporaryCluster  # noqa: PLC0415
    from kvstore.process.platforms import IS_POSIX  # noqa: PLC0415

    if not IS_POSIX:
        pytest.skip("kvstore nodes need Linux or macOS")
    environment = _isolation(pytestconfig).environment
    with TemporaryCluster(tmp_path_factory.mktemp("kvstore-cluster")) as cluster, environment.using(cluster.address):
        yield cluster


@pytest.hookimpl(hookwrapper=True, tryfirst=True)
def pytest_load_initial_conftests(early_config: pytest.Config) -> Iterator[None]:
    """Isolate the run before pytest imports a conftest.py, and before pytest-django loads the settings."""
    with _isolation(early_config).environment.importing() if _covers_whole_run(early_config) else nullcontext():
        yield


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    """Isolate the run if a conftest.py has loaded this plugin, which is too late for the hook above."""
    if _covers_whole_run(config):
        _isolation(config)


def pytest_collectstart(collector: pytest.Collector) -> None:
    """Isolate the import of a file if an autouse fixture will give its tests a kvstore fixture."""
    if collector.getparent(pytest.File) in (None, collector):  # type: ignore[type-abstract]
        # A test without arguments has exactly the autouse fixtures and what they request. This one is never run.
        probe = pytest.Function.from_parent(collector, name="kvstore_probe", callobj=lambda: None)
        if _has_kvstore_fixture(probe.fixturenames):
            _isolation(collector.config).add_collector(collector)


def pytest_collection_finish(session: pytest.Session) -> None:
    for item in session.items:
        if _has_kvstore_fixture(getattr(item, "fixturenames", ())):
            _isolation(session.config).add_test(item)


def _isolation(config: pytest.Config) -> Isolation:
    """Return the isolation of this run, and register its hooks on the first call."""
    if registered := config.pluginmanager.get_plugin(_ISOLATION_PLUGIN):
        return cast("Isolation", registered)
    from kvstore.integrations.pytest_isolation import Isolation  # noqa: PLC0415

    isolation = Isolation(_FIXTURE_NAMES, covers_whole_run=_covers_whole_run(config))
    _store_removals.callback(isolation.environment.remove_store)
    config.pluginmanager.register(isolation, _ISOLATION_PLUGIN)
    config.add_cleanup(lambda: isolation.finish(config))
    return isolation


def _covers_whole_run(config: pytest.Config) -> bool:
    return _has_kvstore_fixture(config.getini("usefixtures"))


def _has_kvstore_fixture(names: Iterable[str]) -> bool:
    return not _FIXTURE_NAMES.isdisjoint(names)
