"""One suite for every store: a file, a cluster and etcd, or the one that `--store ADDRESS` names."""

from __future__ import annotations

import secrets
from collections.abc import AsyncIterator, Iterator

import pytest

import kvstore
from tests.support.cluster_harness import ClusterHarness
from tests.support.etcd import EtcdCluster

OURS = ["file", *(pytest.param(kind, marks=pytest.mark.cluster) for kind in ("nodes", "etcd"))]


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if "address" in metafunc.fixturenames:
        stores = ["given"] if metafunc.config.getoption("store") else OURS
        metafunc.parametrize("address", stores, indirect=True, scope="package")


@pytest.fixture(scope="package")
def address(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    folder = tmp_path_factory.mktemp("store")
    match request.param:
        case "file":
            yield f"file:{folder / 'app.db'}"
        case "nodes":
            with ClusterHarness(folder, 5) as cluster:  # so the one that is asked holds only some of the keys
                yield ",".join(cluster.endpoints)
        case "etcd":
            with EtcdCluster(folder) as etcd:
                yield etcd.address
        case _:
            with kvstore.connect(given := request.config.getoption("store"), timeout=30) as db:
                if any(db.list(limit=1)):
                    pytest.exit(
                        "--store names a store that has keys, and the suite deletes all keys: name an empty one"
                    )
                yield given
                db.delete_prefix("", all=True)


@pytest.fixture(scope="module")
def db(address: str) -> Iterator[kvstore.Client]:
    """Each module begins with an empty store."""
    with kvstore.connect(address, timeout=30) as made:
        made.delete_prefix("", all=True)
        yield made


@pytest.fixture
async def client(address: str) -> AsyncIterator[kvstore.AsyncClient]:
    async with kvstore.connect_async(address, timeout=30) as made:
        yield made


@pytest.fixture
def key() -> str:
    """The test's own, and the prefix of its others; a name for locks and votes that no earlier run has used."""
    return f"ä {secrets.token_hex(6)}/"


@pytest.fixture
def brief(db: kvstore.Client) -> float:
    """A short ttl that the store takes."""
    try:
        db.touch("absent", 0.2)
    except kvstore.Unsupported as refusal:
        return float(refusal.fields["limit"])
    return 0.2
