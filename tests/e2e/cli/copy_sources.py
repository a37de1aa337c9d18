"""Sources of a copy whose data a test can erase, or put back from an older copy, at the same address."""

import shutil
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from tests.support.cluster_harness import ClusterHarness
from tests.support.etcd import EtcdCluster, tenant_permissions


@dataclass
class Source:
    """A running store. The copy reads from `address`, and the test writes to `writable`."""

    address: str
    writable: str
    directories: Sequence[Path]
    stop: Callable[[], None] = lambda: None
    start: Callable[[], None] = lambda: None

    def save(self) -> None:
        """Copy the data of all nodes while they are stopped."""
        self.stop()
        for directory in self.directories:
            shutil.copytree(directory, directory.with_suffix(".saved"))
        self.start()

    def put_back(self) -> None:
        """Overwrite the data of all nodes with the saved copy."""
        self._replace(lambda directory: shutil.copytree(directory.with_suffix(".saved"), directory))

    def erase(self) -> None:
        self._replace(lambda directory: directory.mkdir(0o700))

    def _replace(self, create: Callable[[Path], object]) -> None:
        self.stop()
        for directory in self.directories:
            shutil.rmtree(directory)
            create(directory)
        self.start()


def source_of(cluster: ClusterHarness) -> Source:
    def stop() -> None:
        assert not any(map(cluster.terminate, cluster.names))

    address = ",".join(cluster.endpoints)
    return Source(address, address, [*map(cluster.data, cluster.names)], stop, cluster.start)


@contextmanager
def running_source(kind: str, directory: Path) -> Iterator[Source]:
    """Start a source. On a read-only etcd, the copy may read only the keys that start with `app/`."""
    directory.mkdir()
    if kind == "file":
        address = f"file:{directory}/main.db"
        yield Source(address, address, [directory])
    elif kind.endswith("etcd"):
        with EtcdCluster(directory, 1) as etcd:
            source = Source(etcd.address, etcd.address, [directory / "m0"], lambda: etcd.kill(0), lambda: etcd.start(0))

            def add_users() -> None:
                source.address = etcd.add_user("reader", {"app/": "READ", "__kvstore/": "READ"})
                source.writable = etcd.add_user("writer", tenant_permissions("writer", "app/"))
                etcd.enable_auth()

            def start_with_users() -> None:
                is_new = not any((directory / "m0").iterdir())
                etcd.start(0)
                if is_new:
                    add_users()

            if kind == "read-only etcd":
                add_users()
                source.start = start_with_users
            yield source
    else:
        nodes = {"node": 1, "cluster": 3}[kind]
        with ClusterHarness(directory, nodes, replicas=nodes) as cluster:
            yield source_of(cluster)
