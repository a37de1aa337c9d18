"""What earlier versions wrote opens whole: a node's folder whose process was killed, and an embedded file.

Each stored format has a sample beside this file, named for the version that wrote it. make.py makes the next one.
"""

from __future__ import annotations

import tarfile
from pathlib import Path

import msgspec
import pytest

from kvstore.cluster.membership.topology import decode_topology, encode_topology
from kvstore.cluster.rebalancing.epoch_metadata import TOPOLOGY
from tests.contracts.formats.make_sample import HERE, Sample, read


@pytest.mark.parametrize("archive", sorted(HERE.glob("*.tar.xz")), ids=lambda path: path.name.partition(".")[0])
def test_a_sample_is_read_as_it_was_written(archive: Path, tmp_path: Path) -> None:
    with tarfile.open(archive) as files:
        files.extraction_filter = getattr(tarfile, "data_filter", None)  # Python 3.11.2 has none, 3.12 wants one
        files.extractall(tmp_path)
    (root,) = tmp_path.iterdir()
    expected = msgspec.msgpack.decode((root / "expected.msgpack").read_bytes(), type=Sample)
    assert len(expected.states) > 30 < len(expected.entries)
    assert read(root) == expected
    topology = expected.facts[TOPOLOGY]
    assert encode_topology(decode_topology(topology)) == topology, "nodes of two versions compare its checksum"
