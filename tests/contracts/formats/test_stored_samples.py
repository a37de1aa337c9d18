"""Data written by earlier releases must stay readable: the data directory of a killed node, and an embedded file.

Each storage format has a sample archive next to this file, named after the version that wrote it. Use make_sample.py to
add one.
"""

from pathlib import Path

import msgspec
import pytest

from kvstore.cluster.membership.directory_state import TOPOLOGY
from kvstore.cluster.membership.topology import decode_topology, encode_topology
from tests.contracts.formats.make_sample import HERE, Sample, read_sample
from tests.support.archives import extract


@pytest.mark.parametrize("archive", sorted(HERE.glob("*.tar.xz")), ids=lambda path: path.name.partition(".")[0])
def test_sample_from_an_earlier_release_is_read_unchanged(archive: Path, tmp_path: Path) -> None:
    """Nodes compare checksums of the encoded topology, so encoding the topology again must give the same bytes."""
    extract(archive, tmp_path)
    (root,) = tmp_path.iterdir()
    expected = msgspec.msgpack.decode((root / "expected.msgpack").read_bytes(), type=Sample)
    assert len(expected.states) > 30 < len(expected.entries)
    assert read_sample(root) == expected
    topology = expected.metadata[TOPOLOGY]
    assert encode_topology(decode_topology(topology)) == topology, "all releases must encode a topology identically"
