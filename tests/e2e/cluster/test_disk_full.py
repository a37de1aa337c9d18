"""Tests of a node whose disk is full or returns I/O errors. The full disk is a small tmpfs."""

import errno
import os
import re
import resource
import shlex
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from kvstore.cli.common.errors import ExitCode
from tests.e2e.cluster.node_status import health_flags, is_up, metric, unready_reasons
from tests.support.cli_runner import Cli
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.http_client import JSON, LEVELS, Client, clients_for, until_ok, wait_all_alive
from tests.support.requirements import cannot_run, require_program
from tests.support.write_stream import WriteStream, check_strong

DISK_BYTES = 64 << 20
TIMEOUT = "20s"
EXIT_FAILED = 1


class SmallDiskCluster(ClusterHarness):
    """A cluster in which n1's data directory is on a small tmpfs, which close() unmounts."""

    def mount(self) -> None:
        """Mount the tmpfs, or skip the test if mounting is not allowed."""
        self.data("n1").mkdir(parents=True)
        command = ["mount", "-t", "tmpfs", "-o", f"size={DISK_BYTES}", "kvstore-test", str(self.data("n1"))]
        require_program("mount")
        result = subprocess.run(command, capture_output=True, text=True, check=False)
        if result.returncode:
            cannot_run(f"a small disk can't be mounted here: {result.stderr.strip()}")

    def close(self) -> None:
        super().close()
        subprocess.run(["umount", str(self.data("n1"))], capture_output=True, check=True)

    @property
    def ballast(self) -> Path:
        """The file that fills the disk."""
        return self.data("n1") / "ballast"

    def fill(self, leave: int) -> None:
        """Fill the disk until about `leave` bytes are free. The node may be writing at the same time."""
        descriptor = os.open(self.ballast, os.O_WRONLY | os.O_CREAT)
        try:
            while not self._try_fill(descriptor, leave):
                pass
        finally:
            os.close(descriptor)

    def _try_fill(self, descriptor: int, leave: int) -> bool:
        free = os.statvfs(self.data("n1"))
        more = free.f_bavail * free.f_bsize - leave
        if more <= 0:
            return True
        try:
            os.posix_fallocate(descriptor, os.fstat(descriptor).st_size, more)
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise
            return False  # The node took some of the space first.
        return True

    def free_space(self) -> None:
        """Free the disk space that fill() took."""
        self.ballast.unlink()


@pytest.fixture
def cluster(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[SmallDiskCluster]:
    """Start three nodes, of which n1 has a small disk. An indirect parameter gives extra flags for all nodes."""
    cluster = SmallDiskCluster(tmp_path, flags=getattr(request, "param", ()))
    cluster.mount()
    with cluster:
        yield cluster


@pytest.fixture
def clients(cluster: SmallDiskCluster) -> Iterator[dict[str, Client]]:
    """Yield an HTTP client for each node, by node name, once all nodes see each other."""
    with clients_for(cluster) as opened:
        wait_all_alive(opened)
        yield opened


def wait_replicas_equal(client: Client, key: str) -> None:
    """Wait until all replicas have the same version of the key."""
    wait_until(lambda: len(set(client.replica_versions(key))) == 1, f"all replicas to have the same version of {key}")


def test_node_with_a_full_disk_is_read_only_until_space_is_freed(
    cluster: SmallDiskCluster, clients: dict[str, Client]
) -> None:
    n1, n2, n3 = (clients[name] for name in cluster.names)
    pid = cluster.pid("n1")
    for number in range(10):
        until_ok(lambda number=number: n2.put(f"key/{number}", b"before", w=3, timeout=TIMEOUT))
    cluster.fill(leave=DISK_BYTES // 100)  # With a quarter of the reserve, n1 would store values for two more seconds.
    wait_until(lambda: "Disk full: this node has" in unready_reasons(n1), "n1 to report a full disk")
    for level in LEVELS:
        rejected = n1.put("key/0", b"x", consistency=level)
        problem = rejected.json()
        assert (rejected.status, problem["code"], problem["outcome"]) == (507, "disk-full", "not-applied")
        assert "MiB free" in problem["detail"]
        assert rejected.receipt["consistency"] == level
        assert until_ok(lambda level=level: n1.get("key/0", consistency=level)).body == b"before"
    batch = n1.call(
        "POST", "/v1/batch",
        b'{"operations": [{"op": "put", "key": "key/0", "value": "x"}, {"op": "get", "key": "key/0"}, '
        b'{"op": "delete", "key": "gone"}]}',
        JSON,
    )  # fmt: skip
    assert [result["status"] for result in batch.json()["results"]] == [507, 200, 200]
    assert metric(n1, "kvstore_disk_full") == 1
    cli = Cli([cluster.url("n1")])
    result = cli("put", "key/0", "x")
    assert (result.code, "507 disk-full" in result.err) == (ExitCode.NOT_APPLIED, True)
    assert cli("usage", "key/").json()["keys"] == 10
    status = cli("status", "--output", "json").json()
    assert "Disk full: this node has" in str(next(row for row in status["members"] if row["name"] == "n1")["ready"])
    for client in (n2, n3):
        wait_until(lambda client=client: "read-only" in health_flags(client, "n1"), "peers to see n1 as read-only")
    # If n1 measured its disk while that was being filled, it has a grace period.
    wait_until(lambda: n2.put("key/0", b"x", consistency="weak", w=3).status != 200, "n1 to stop storing values")
    for number in range(10):
        for level in LEVELS:
            client = (n2, n3)[number % 2]
            written = client.put(f"key/{number}", level.encode(), consistency=level, w=2, timeout=TIMEOUT)
            assert (written.status, written.replicas) == (200, ["n2", "n3"]), written
            created = client.put(f"new/{number}/{level}", level.encode(), consistency=level, w=2, timeout=TIMEOUT)
            assert created.status == 200, created
        read = until_ok(lambda number=number: n1.get(f"key/{number}", timeout=TIMEOUT))
        assert read.body == b"eventual", "a strong read through n1 must use the other replicas"
    cluster.free_space()
    wait_until(lambda: not unready_reasons(n1), "n1 to accept writes again")
    for level in LEVELS:
        until_ok(lambda level=level: n1.put("key/again", level.encode(), consistency=level, w=3, timeout=TIMEOUT))
    for number in range(10):
        wait_replicas_equal(n2, f"key/{number}")
        for level in LEVELS:
            wait_replicas_equal(n3, f"new/{number}/{level}")
    assert cluster.pid("n1") == pid
    log = cluster.log("n1")
    assert "this node is read-only until space is freed" in log
    assert "disk space is available again" in log


@pytest.mark.extended
def test_deletes_work_on_a_full_disk_and_free_enough_space_for_writes(
    cluster: SmallDiskCluster, clients: dict[str, Client]
) -> None:
    """Another program has filled the disk completely. Deletes must work at every level, and also after a restart."""
    n1 = clients["n1"]
    n2 = clients["n2"]
    value = os.urandom(256 << 10)
    for number in range(60):
        until_ok(lambda number=number: n2.put(f"large/{number}", value, w=3, timeout=TIMEOUT))

    def stays_full() -> bool:
        cluster.fill(leave=0)  # The node frees space by emptying its write-ahead log.
        return "Disk full: this node has" in unready_reasons(n1)

    for stop in (cluster.kill, cluster.terminate):
        wait_until(stays_full, "n1 to report a full disk")
        wait_until(
            lambda: "just started" not in unready_reasons(n1) + health_flags(n2, "n1"), "n1 to finish its startup check"
        )
        first = 0 if stop == cluster.kill else 6
        for number in range(first, first + 6):
            coordinator = (n1, n2)[number % 2]
            deleted = coordinator.delete(f"large/{number}", consistency=LEVELS[number % 3], w=3, timeout=TIMEOUT)
            assert (deleted.status, deleted.replicas) == (200, ["n1", "n2", "n3"]), deleted
        stop("n1")
        cluster.fill(leave=0)
        cluster.spawn("n1")
        wait_until(lambda: is_up(n1), "n1 to respond")
    for number in range(12, 60):
        until_ok(lambda number=number: n1.delete(f"large/{number}", w=3, timeout=TIMEOUT))
    wait_until(lambda: not unready_reasons(n1), "n1 to have free space")
    until_ok(lambda: n1.put("after", value, w=3, timeout=TIMEOUT))


@pytest.mark.extended
@pytest.mark.parametrize("leave", [DISK_BYTES // 40, 0], ids=["below the reserve", "no free space"])
def test_node_starts_on_a_full_disk_and_serves_reads(
    cluster: SmallDiskCluster, clients: dict[str, Client], leave: int
) -> None:
    n1 = clients["n1"]
    n2 = clients["n2"]
    until_ok(lambda: n2.put("key", b"before", w=3, timeout=TIMEOUT))
    cluster.kill("n1")
    cluster.fill(leave)
    cluster.spawn("n1")
    wait_until(lambda: is_up(n1), "n1 to respond")
    wait_until(lambda: "Disk full: this node has" in unready_reasons(n1), "n1 to report a full disk")
    assert until_ok(lambda: n1.get("key", timeout=TIMEOUT)).body == b"before"
    assert n1.put("key", b"x").status == 507
    until_ok(lambda: n2.put("key", b"meanwhile", w=2, timeout=TIMEOUT))
    cluster.free_space()
    wait_until(lambda: not unready_reasons(n1), "n1 to accept writes")
    until_ok(lambda: n1.put("after", b"value", w=3, timeout=TIMEOUT))
    wait_replicas_equal(n2, "key")


@pytest.mark.extended
@pytest.mark.parametrize("cluster", [("--disk-reserve-bytes", "0")], indirect=True)
def test_disk_that_fills_up_during_a_commit_loses_no_acknowledged_write(
    cluster: SmallDiskCluster, clients: dict[str, Client]
) -> None:
    """The node has no disk reserve, so it runs out of space in the middle of a write."""
    pid = cluster.pid("n1")
    keys = [f"stream/{number}" for number in range(6)]
    addresses = [cluster.http_address(name) for name in cluster.names]
    value = os.urandom(64 << 10)
    with WriteStream(addresses, keys) as stream:
        stream.wait_acknowledged(5)
        cluster.fill(leave=256 << 10)
        for number in range(64):  # These 4 MiB exceed the free space.
            clients["n2"].put(f"large/{number}", value, timeout="1s")
        wait_until(lambda: "Disk full: this node has" in unready_reasons(clients["n1"]), "n1 to report a full disk")
        rejected = clients["n1"].put("refused", b"x")
        assert (rejected.status, rejected.code) == (507, "disk-full")
        for history in stream.histories.values():
            history.unexpected.clear()  # WriteStream records status 507 as unexpected.
        large = until_ok(lambda: clients["n3"].put("large/more", value, timeout=TIMEOUT))
        assert large.replicas == ["n2", "n3"]
        cluster.free_space()
        wait_until(lambda: not unready_reasons(clients["n1"]), "n1 to accept writes again")
        stream.wait_acknowledged(5)
    assert cluster.pid("n1") == pid
    for history in stream.histories.values():
        history.unexpected.clear()
        for client in clients.values():
            check_strong(client, history)
        wait_replicas_equal(clients["n2"], history.key)


def removal_command(message: str) -> list[str]:
    found = re.search(r"`(rm .*?)`", message)
    assert found, message
    return shlex.split(found[1])


@pytest.mark.extended
def test_recovery_without_room_names_the_corrupt_files_and_continues_when_they_are_removed(
    cluster: SmallDiskCluster, clients: dict[str, Client]
) -> None:
    n1, n2 = clients["n1"], clients["n2"]
    value = os.urandom(256 << 10)
    for number in range(32):
        until_ok(lambda number=number: n2.put(f"large/{number}", value, w=3, timeout=TIMEOUT))
    assert cluster.terminate("n1") == 0
    with (cluster.data("n1") / "kvstore.db").open("r+b") as database:
        database.write(bytes(4096))
    cluster.fill(leave=5 << 20)
    steps = Cli([cluster.url("n2")])("check", str(cluster.data("n1")), "--output", "json").json()["steps"]
    assert any(f"`mv {cluster.data('n1')}/damaged-1 DIRECTORY`" in step["do"] for step in steps)
    cluster.spawn("n1")
    wait_until(lambda: is_up(n1) and "Disk full" in unready_reasons(n1), "n1 to run out of space")
    reasons = unready_reasons(n1)
    assert "Delete keys" not in reasons
    assert metric(n1, "kvstore_set_aside_bytes") > 32 * len(value)
    subprocess.run(removal_command(reasons), check=True)
    wait_until(lambda: not unready_reasons(n1), "n1 to recover")
    wait_until(lambda: metric(n1, "kvstore_set_aside_bytes") == 0, "n1 to notice that the files are gone")
    assert until_ok(lambda: n1.get("large/0", r=3, timeout=TIMEOUT)).body == value


@pytest.mark.extended
def test_node_without_room_for_a_new_database_names_the_corrupt_files(cluster: SmallDiskCluster) -> None:
    assert cluster.terminate("n1") == 0
    with (cluster.data("n1") / "kvstore.db").open("r+b") as database:
        database.write(bytes(4096))
    (cluster.data("n1") / "reserve").rename(cluster.data("n1") / "reserve.damaged")
    cluster.fill(leave=0)
    cluster.spawn("n1")
    assert cluster.exit_code("n1") == EXIT_FAILED
    last = cluster.log("n1").splitlines()[-1]
    assert "cannot start: Disk full" in last
    subprocess.run(removal_command(last), check=True)
    assert not list(cluster.data("n1").glob("*damaged*"))
    cluster.free_space()
    cluster.restart("n1")


# -- I/O errors ----------------------------------------------------------------------------------------------


@pytest.fixture
def normal_cluster(tmp_path: Path) -> Iterator[ClusterHarness]:
    """Start three nodes that all have a normal disk."""
    with ClusterHarness(tmp_path) as cluster:
        yield cluster


def check_n1_exited(cluster: ClusterHarness, words: str) -> None:
    """Assert that n1 has exited with `words` in its last log line, the others still serve, and n1 restarts."""
    assert cluster.exit_code("n1") == EXIT_FAILED
    last = cluster.log("n1").splitlines()[-1]
    assert last.startswith("kvstore: ")
    assert words in last
    assert "may or may not be on disk" in last
    client = Client(cluster.http_address("n2"))
    written = until_ok(lambda: client.put("after", b"value", timeout=TIMEOUT))
    assert written.replicas == ["n2", "n3"]
    cluster.restart("n1")
    again = Client(cluster.http_address("n1"))
    assert until_ok(lambda: again.get("after", timeout=TIMEOUT)).body == b"value"
    for future in (client, again):
        future.close()


@pytest.mark.extended
def test_node_exits_when_a_disk_write_fails(normal_cluster: ClusterHarness) -> None:
    """The write fails because of a file size limit (EFBIG), not because the disk is full."""
    client = Client(normal_cluster.http_address("n2"))
    resource.prlimit(normal_cluster.pid("n1"), resource.RLIMIT_FSIZE, (2 << 20, resource.RLIM_INFINITY))
    value = os.urandom(256 << 10)
    for number in range(16):
        until_ok(lambda number=number: client.put(f"large/{number}", value, timeout=TIMEOUT))
    client.close()
    check_n1_exited(normal_cluster, "disk I/O error")


@pytest.mark.extended
def test_node_exits_when_a_disk_write_fails_even_if_it_cannot_write_its_log(normal_cluster: ClusterHarness) -> None:
    """Logs are often on the same disk. A node that kept running would report ready but reject every request."""
    client = Client(normal_cluster.http_address("n2"))
    resource.prlimit(normal_cluster.pid("n1"), resource.RLIMIT_FSIZE, (1, resource.RLIM_INFINITY))
    until_ok(lambda: client.put("small", b"value", timeout=TIMEOUT))
    assert normal_cluster.exit_code("n1") == EXIT_FAILED
    normal_cluster.restart("n1")
    again = Client(normal_cluster.http_address("n1"))
    assert until_ok(lambda: again.get("small", timeout=TIMEOUT)).body == b"value"
    for future in (client, again):
        future.close()


def test_node_exits_when_fsync_fails(normal_cluster: ClusterHarness) -> None:
    """After a failed fsync the kernel may drop the unwritten pages, so a retry could succeed although data was lost."""
    client = Client(normal_cluster.http_address("n2"))
    until_ok(lambda: client.put("before", b"value", w=3, timeout=TIMEOUT))
    with failing_syncs(normal_cluster.pid("n1")):
        for number in range(4):
            until_ok(lambda number=number: client.put(f"during/{number}", b"value", timeout=TIMEOUT))
        assert normal_cluster.exit_code("n1") == EXIT_FAILED
    client.close()
    check_n1_exited(normal_cluster, "disk I/O error")


@contextmanager
def failing_syncs(pid: int) -> Iterator[None]:
    """Make every sync of the process fail with EIO.

    strace's first line tells whether it has attached to all threads. Polling /proc would race with a node's short-lived
    threads, and with its exit after a background sync.
    """
    command = [require_program("strace"), "-f", "-o", os.devnull, "-p", str(pid)]
    command += ["-e", "trace=fsync,fdatasync", "-e", "inject=fsync,fdatasync:error=EIO"]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as strace:
        try:
            if f"Process {pid} attached" not in (line := strace.stderr.readline()):
                cannot_run(f"strace can't trace here: {line.strip()}")
            yield
        finally:
            strace.terminate()
