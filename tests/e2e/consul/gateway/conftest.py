"""Fixtures for the tests of the Consul gateway."""

import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

import kvstore
from tests.support.consul_gateway import GatewayProcess

SHORT_SESSIONS = ("--session-ttl-min", "100ms", "--clock-allowance", "0")


@pytest.fixture(scope="module", params=["file", "cluster"])
def endpoints(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> list[str]:
    """Return the address of a store that the tests of one module share."""
    if request.param == "file":
        return [f"file:{tmp_path_factory.mktemp('consul')}/store.db"]
    return request.getfixturevalue("cluster3").endpoints


@pytest.fixture(scope="module")
def gateway(endpoints: list[str]) -> Iterator[GatewayProcess]:
    with GatewayProcess(endpoints, *SHORT_SESSIONS) as process:
        yield process


@pytest.fixture(scope="module")
def other_gateway(endpoints: list[str]) -> Iterator[GatewayProcess]:
    with GatewayProcess(endpoints, *SHORT_SESSIONS) as process:
        yield process


@pytest.fixture(scope="module")
def client(endpoints: list[str]) -> Iterator[kvstore.Client]:
    """Yield a client for kvstore's own API."""
    with kvstore.connect(endpoints, timeout=60) as opened:
        yield opened


@pytest.fixture
def folder() -> str:
    """Return a prefix that no other test uses."""
    return f"{uuid.uuid4().hex}/"


@pytest.fixture
def threads() -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor(32) as executor:
        yield executor
