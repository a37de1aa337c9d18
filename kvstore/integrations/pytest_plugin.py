"""The pytest fixtures `kvstore_file` and `kvstore_cluster`, which docs/guides/testing.md describes.

pytest loads this module in every test run on a machine where kvstore is installed. The module therefore imports the
rest of kvstore only when a test uses a fixture.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from kvstore.integrations.testing import TemporaryCluster, TemporaryFileStore


@pytest.fixture
def kvstore_file(
    tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> Iterator[TemporaryFileStore]:
    """Provide an empty file store with a `client` and an `address`, and point KVSTORE_ENDPOINTS at it."""
    from kvstore.integrations.testing import TemporaryFileStore  # noqa: PLC0415

    with TemporaryFileStore(tmp_path_factory.mktemp("kvstore-file")) as store:
        _point_environment_at(store.address, monkeypatch)
        yield store


@pytest.fixture
def kvstore_cluster(
    tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> Iterator[TemporaryCluster]:
    """Provide an empty three-node cluster with a `client` and an `address`, and point KVSTORE_ENDPOINTS at it.

    The test can call `stop()`, `kill()` and `start()` with the node names "n1", "n2" and "n3".
    """
    from kvstore.api.platforms import IS_POSIX  # noqa: PLC0415
    from kvstore.integrations.testing import TemporaryCluster  # noqa: PLC0415

    if not IS_POSIX:
        pytest.skip("kvstore nodes need Linux or macOS")
    with TemporaryCluster(tmp_path_factory.mktemp("kvstore-cluster")) as cluster:
        _point_environment_at(cluster.address, monkeypatch)
        yield cluster


def _point_environment_at(address: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Replace all KVSTORE_* variables during the test, so that the application cannot reach the user's real store."""
    for name in [name for name in os.environ if name.startswith("KVSTORE_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("KVSTORE_ENDPOINTS", address)
