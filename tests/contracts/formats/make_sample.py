"""Writes a sample of today's stored formats: `python -m tests.contracts.formats.make_sample NAME`, from the project's root.

To be run once, when a format has changed, with the version that brings it; NAME is that version's. It makes
NAME.tar.xz beside this file, which test_formats.py opens from then on, with all that came before.
"""

from __future__ import annotations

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
LASTING = 40_000_000.0
"""Seconds: over a year, so that nothing expires while a sample is made. Afterwards it may: nobody asks a clock then."""


def write_node(folder: Path) -> None:
    """Fills a node's folder with a bit of everything, and kills the node in the middle of a change of members, after
    one that was aborted: its log is part of the sample."""
    ports = PortBlock()
    program = [sys.executable, "-m", "kvstore"]
    endpoint = f"http://127.0.0.1:{ports.base}"
    peer = f"127.0.0.1:{ports.base + 100}"

    def serve(index: int, data: Path | str, *flags: str) -> subprocess.Popen[bytes]:
        addresses = ("--http", f"127.0.0.1:{ports.base + index}", "--peer", f"127.0.0.1:{ports.base + 100 + index}")
        return subprocess.Popen([*program, "serve", "--name", f"n{index + 1}", "--data", data, *addresses, *flags])

    def begin_to_join() -> None:
        subprocess.run([*program, "cluster", "join", "n2", "--endpoints", endpoint], check=True)
        urlopen(Request(f"{endpoint}/v1/cluster/commit", b"{}", {"Content-Type": "application/json"})).close()
        wait_until(lambda: b"streaming" in urlopen(f"{endpoint}/v1/cluster/progress").read(), "the stream")

    with tempfile.TemporaryDirectory() as other:
        nodes = serve(0, folder, "--members", f"n1={peer}"), serve(1, other, "--join", peer, "--move-bytes-per-s=1KiB")
        try:
            with kvstore.connect(endpoint, timeout=60) as db:
                fill(db)
            begin_to_join()
            subprocess.run([*program, "cluster", "abort", "--endpoints", endpoint], check=True)
            begin_to_join()
        finally:
            for node in nodes:
                node.send_signal(signal.SIGKILL)
                node.wait()
            ports.release()


def write_file(path: Path) -> None:
    """The same for an embedded file."""
    with kvstore.open(path) as db:
        fill(db)


def fill(db: Any) -> None:
    """Values of all kinds, and what is remembered of those that are gone."""
    for number in range(30):
        db.put(f"plain/{number}", b"value %d" % number, consistency=("strong", "weak", "eventual")[number % 3])
    for number in range(0, 30, 7):
        db.put(f"plain/{number}", b"second %d" % number)
        db.delete(f"plain/{number + 1}")
    db.put("typed", b'{"a": 1}', content_type="application/json")
    db.put("empty", b"")
    db.put("large", bytes(range(256)) * 100)
    db.put("schlüssel", b"wert")
    db.put("lasting", b"for a year", ttl=LASTING)
    with db.lock("job", ttl=30) as held:
        db.put("fenced", b"under a lock", fence=held)
        db.put("fenced and gone", b"under a lock", fence=held)
        db.delete("fenced and gone", fence=held)
    time.sleep(1)  # what was sent to the disk for nobody's sake is there, too


class Sample(msgspec.Struct):
    """All that a sample holds."""

    incarnation: str
    commit_sequence: int
    facts: dict[str, bytes]
    states: dict[bytes, ReplicaState]
    entries: dict[bytes, Record]
    """Of the embedded file, and so are its registers."""
    registers: dict[bytes, RegisterRow]


def read(root: Path) -> Sample:
    """What today's version finds in a sample's folder."""
    return Sample(*asyncio.run(read_node(root / "node")), *read_file(root / "file.db"))


async def read_node(folder: Path) -> tuple[str, int, dict[str, bytes], dict[bytes, ReplicaState]]:
    engine = SqliteEngine(folder)
    await engine.open()
    page = await engine.rows(0, 1 << HASH_BITS, None, 10_000)
    states = await engine.load([row.key for row in page.rows])
    told = engine.incarnation, engine.commit_sequence, dict(engine.metadata)
    await engine.close()
    assert not any(isinstance(state, CorruptState) for state in states.values())
    return *told, cast(dict[bytes, ReplicaState], states)


def read_file(path: Path) -> tuple[dict[bytes, Record], dict[bytes, RegisterRow]]:
    def look(file: ReadTransaction) -> tuple[dict[bytes, Record], dict[bytes, RegisterRow]]:
        listed, _ = file.scan(b"", None, 10_000, False, 0)
        entries = {entry.key: file.entry(entry.key) for entry in listed}
        return cast(dict[bytes, Record], entries), dict(file.registers(b"", b"\xff", 10_000))

    file = SharedFile(path)
    try:
        return file.read(look)
    finally:
        file.close()


def main(name: str) -> None:
    """Makes the sample."""
    with tempfile.TemporaryDirectory() as made:
        root = Path(made) / name
        copy = Path(made) / "copy"
        root.mkdir()
        write_node(root / "node")
        write_file(root / "file.db")
        shutil.copytree(root, copy)  # reading changes what was killed
        (root / "expected.msgpack").write_bytes(msgspec.msgpack.encode(read(copy)))
        with tarfile.open(HERE / f"{name}.tar.xz", "w:xz") as archive:
            archive.add(root, name)


if __name__ == "__main__":
    main(sys.argv[1])
