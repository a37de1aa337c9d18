"""Fixtures of the etcd tests."""

from collections.abc import Iterator

import pytest

import kvstore
from kvstore import Client
from tests.support.etcd import EtcdCluster, to_base64


@pytest.fixture(scope="module")
def etcd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EtcdCluster]:
    """Run an etcd with one member for the module."""
    with EtcdCluster(tmp_path_factory.mktemp("etcd"), 1) as cluster:
        yield cluster


@pytest.fixture
def db(etcd: EtcdCluster) -> Iterator[Client]:
    """Delete all keys in etcd, and yield a client for it."""
    etcd.call("kv/deleterange", key=to_base64("\0"), range_end=to_base64("\0"))
    with kvstore.connect(etcd.address, timeout=30) as client:
        yield client
