"""A cluster in which a test can set the wall clock of each node."""

from __future__ import annotations

import os
from pathlib import Path

from tests.support.cluster_harness import ClusterHarness


class SkewedCluster(ClusterHarness):
    """A harness whose nodes' wall clocks can be set."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.node_environment = {name: {"KVSTORE_TEST_CLOCK": str(self._file(name))} for name in self.names}

    def set_clock_offset(self, name: str, offset_ms: int) -> None:
        """Sets the node's wall clock that far ahead, from one moment to the next."""
        new = self._file(name).with_suffix(".new")
        new.write_text(str(offset_ms))
        os.replace(new, self._file(name))

    def _file(self, name: str) -> Path:
        return self.directory / f"{name}.clock"
