"""A cluster in which a test can set the wall clock of each node."""

import os
from pathlib import Path

from tests.support.cluster_harness import ClusterHarness


class SkewedCluster(ClusterHarness):
    """Three nodes, each of which reads an offset for its wall clock from a file."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.node_environment = {name: {"KVSTORE_TEST_CLOCK": str(self._file(name))} for name in self.names}

    def set_clock_offset(self, name: str, offset_ms: int) -> None:
        """Make the node's wall clock jump to `offset_ms` ahead of real time. The offset may be negative."""
        new = self._file(name).with_suffix(".new")
        new.write_text(str(offset_ms))
        os.replace(new, self._file(name))

    def _file(self, name: str) -> Path:
        return self.directory / f"{name}.clock"
