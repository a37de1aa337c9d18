"""Writes a sample of the current storage formats: a node's data directory and an embedded file.

Whenever a format changes, run `python -m tests.contracts.formats.make_sample NAME` once from the project root, where
NAME identifies the version that introduces the format. The script writes NAME.tar.xz next to this file.
test_stored_samples.py checks that every such archive can still be read.
"""

import asyncio
import shutil
import signal
import subprocess
import sys
import tarfile
import tempfile
import time
from pathlib import Path
from typing import Any, cast
from urllib.request import Request, urlopen

import msgspec

import kvstore
from kvstore.storage.engine import CorruptState
from kvstore.storage.keyspace import HASH_BITS
from kvstore.storage.record import Record, ReplicaState
from kvstore.storage.shared_file.file import SharedFile
from kvstore.storage.shared_file.rows import RegisterRow
from kvstore.storage.shared_file.transaction import ReadTransaction
from kvstore.storage.sqlite.engine import SqliteEngine
from tests.support.cluster_harness import wait_until
from tests.support.ports import PortBlock

HERE = Path(__file__).parent
LONG_TTL_S = 40_000_000.0
"""More than a year, so that nothing expires while a sample is written. Reading a sample ignores expiry times."""


def write_node(directory: Path) -> None:
    """Write sample data to a node, and kill the node so that its write-ahead log is part of the sample.

    The node is killed during a membership change, after an earlier change was aborted.
    """
    ports = PortBlock()
    program = [sys.executable, "-m", "kvstore"]
    endpoint = f"http://127.0.0.1:{ports.base}"
    peer = f"127.0.0.1:{ports.base + 100}"

    def serve(index: int, data: Path | str, *flags: str) -> subprocess.Popen[bytes]:
        addresses = ("--http", f"127.0.0.1:{ports.base + index}", "--peer", f"127.0.0.1:{ports.base + 100 + index}")
        return subprocess.Popen([*program, "serve", "--name", f"n{index + 1}", "--data", data, *addresses, *flags])

    def start_join() -> None:
        subprocess.run([*program, "cluster", "join", "n2", "--endpoints", endpoint], check=True)
        urlopen(Request(f"{endpoint}/v1/cluster/commit", b"{}", {"Content-Type": "application/json"})).close()
        wait_until(lambda: b"streaming" in urlopen(f"{endpoint}/v1/cluster/progress").read(), "rebalancing to start")

    with tempfile.TemporaryDirectory() as joining_directory:
        nodes = [
            serve(0, directory, "--members", f"n1={peer}"),
            serve(1, joining_directory, "--join", peer, "--move-bytes-per-s=1KiB"),
        ]
        try:
            with kvstore.connect(endpoint, timeout=60) as db:
                db.count("")  # Waits until the node has founded its cluster.
                nodes[0].terminate()
                nodes[0].wait()
                nodes[0] = serve(0, directory, "--join", f"127.0.0.1:{ports.base + 101}")
                write_sample_data(db)
            start_join()
            subprocess.run([*program, "cluster", "abort", "--endpoints", endpoint], check=True)
            start_join()
        finally:
            for node in nodes:
                node.send_signal(signal.SIGKILL)
                node.wait()
            ports.release()


def write_file(path: Path) -> None:
    """Write sample data to an embedded file."""
    with kvstore.open(path) as db:
        write_sample_data(db)


def write_sample_data(db: Any) -> None:
    """Write every kind of value, as well as tombstones and fencing tokens."""
    for number in range(30):
        db.put(f"plain/{number}", b"value %d" % number, consistency=("strong", "weak", "eventual")[number % 3])
    for number in range(0, 30, 7):
        db.put(f"plain/{number}", b"second %d" % number)
        db.delete(f"plain/{number + 1}")
    db.put("typed", b'{"a": 1}', content_type="application/json")
    db.put("empty", b"")
    db.put("large", bytes(range(256)) * 100)
    db.put("schlüssel", b"wert")
    db.put("lasting", b"for a year", ttl=LONG_TTL_S)
    with db.lock("job", ttl=30) as lock:
        db.put("fenced", b"under a lock", fence=lock)
        db.put("fenced and gone", b"under a lock", fence=lock)
        db.delete("fenced and gone", fence=lock)
    time.sleep(1)  # Let background writes, which no request waits for, reach the disk.


class Sample(msgspec.Struct):
    """The decoded contents of a sample archive."""

    incarnation: str
    commit_sequence: int
    metadata: dict[str, bytes] = msgspec.field(name="facts")
    states: dict[bytes, ReplicaState]
    entries: dict[bytes, Record]
    """The keys of the embedded file."""
    registers: dict[bytes, RegisterRow]
    """The internal registers of the embedded file, such as its locks."""


def read_sample(root: Path) -> Sample:
    """Read an unpacked sample with the current code."""
    return Sample(*asyncio.run(read_node(root / "node")), *read_file(root / "file.db"))


async def read_node(directory: Path) -> tuple[str, int, dict[str, bytes], dict[bytes, ReplicaState]]:
    engine = SqliteEngine(directory)
    await engine.open()
    page = await engine.rows(0, 1 << HASH_BITS, None, 10_000)
    states = await engine.load([row.key for row in page.rows])
    header = engine.incarnation, engine.commit_sequence, dict(engine.metadata)
    await engine.close()
    assert not any(isinstance(state, CorruptState) for state in states.values())
    return *header, cast(dict[bytes, ReplicaState], states)


def read_file(path: Path) -> tuple[dict[bytes, Record], dict[bytes, RegisterRow]]:
    def read_all(file: ReadTransaction) -> tuple[dict[bytes, Record], dict[bytes, RegisterRow]]:
        entries = {key: file.entry(key) for key, *_ in file.rows(b"", b"\xff")}
        return cast(dict[bytes, Record], entries), dict(file.registers(b"", b"\xff", 10_000))

    file = SharedFile(path)
    try:
        return file.read(read_all)
    finally:
        file.close()


def main(name: str) -> None:
    """Write the sample archive NAME.tar.xz."""
    with tempfile.TemporaryDirectory() as temporary:
        root = Path(temporary) / name
        copy = Path(temporary) / "copy"
        root.mkdir()
        write_node(root / "node")
        write_file(root / "file.db")
        shutil.copytree(root, copy)  # Opening a killed node's data directory changes it, so read a copy.
        (root / "expected.msgpack").write_bytes(msgspec.msgpack.encode(read_sample(copy)))
        with tarfile.open(HERE / f"{name}.tar.xz", "w:xz") as archive:
            archive.add(root, name)


if __name__ == "__main__":
    main(sys.argv[1])
