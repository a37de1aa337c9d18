"""Runs the contract tests against a file, a cluster and etcd, or against the store that `--store ADDRESS` names."""

import secrets
from collections.abc import AsyncIterator, Iterator

import pytest

import kvstore
from tests.support.cluster_harness import ClusterHarness
from tests.support.etcd import EtcdCluster

BUILT_IN_STORES = ["file", *(pytest.param(kind, marks=pytest.mark.cluster) for kind in ("nodes", "etcd"))]


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if "address" in metafunc.fixturenames:
        stores = ["given"] if metafunc.config.getoption("store") else BUILT_IN_STORES
        metafunc.parametrize("address", stores, indirect=True, scope="package")


@pytest.fixture(scope="package")
def address(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Start the store under test, and yield its address."""
    directory = tmp_path_factory.mktemp("store")
    match request.param:
        case "file":
            yield f"file:{directory / 'app.db'}"
        case "nodes":
            with ClusterHarness(directory, 5) as cluster:  # The coordinator is a replica of only some keys.
                yield ",".join(cluster.endpoints)
        case "etcd":
            with EtcdCluster(directory) as etcd:
                yield etcd.address
        case _:
            with kvstore.connect(given := request.config.getoption("store"), timeout=30) as db:
                if any(db.list(limit=1)):
                    pytest.exit(
                        "The store given with --store is not empty. These tests delete all keys, so use an empty store."
                    )
                yield given
                db.delete_prefix("", all=True)


@pytest.fixture(scope="module")
def db(address: str) -> Iterator[kvstore.Client]:
    """Yield a synchronous client. The store is emptied at the start of each test module."""
    with kvstore.connect(address, timeout=30) as client:
        client.delete_prefix("", all=True)
        yield client


@pytest.fixture
async def client(address: str) -> AsyncIterator[kvstore.AsyncClient]:
    async with kvstore.connect_async(address, timeout=30) as client:
        yield client


@pytest.fixture
def key() -> str:
    """Return a unique name, which a test uses as its key, as a key prefix, or as the name of a lock or vote."""
    return f"ä {secrets.token_hex(6)}/"


@pytest.fixture
def short_ttl(db: kvstore.Client) -> float:
    """Return a short time to live, in seconds, that the store supports."""
    try:
        db.touch("absent", 0.2)
    except kvstore.Unsupported as error:
        return float(error.fields["limit"])
    return 0.2


@pytest.fixture
def idempotency_key() -> str:
    return secrets.token_hex()
