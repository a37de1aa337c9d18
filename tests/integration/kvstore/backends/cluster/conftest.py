"""Fixtures for tests of the cluster backend, which run against scripted nodes on real sockets."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from kvstore.backends.cluster import locks
from tests.support.scripted_node import reserve_unreachable_url


@pytest.fixture
def unreachable_url() -> Iterator[str]:
    """Yield the URL of a node that is down."""
    with reserve_unreachable_url() as url:
        yield url


@pytest.fixture
def other_unreachable_url() -> Iterator[str]:
    """Yield the URL of a second node that is down."""
    with reserve_unreachable_url() as url:
        yield url


@pytest.fixture
def short_release_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the time for which close() tries to release a lock token on a node that keeps failing."""
    monkeypatch.setattr(locks, "RELEASE_TIMEOUT_S", 0.2)
