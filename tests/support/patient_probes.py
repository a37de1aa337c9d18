"""Keeps the Python client from treating a node as unresponsive only because the machine is busy."""

from __future__ import annotations

import pytest

from kvstore.backends.cluster.pool.node_pool import NodePool
from kvstore.backends.cluster.transport import connections

TIMEOUT_S = 30


def use_patient_probes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give liveness probes and new connections a long timeout. A closed port still fails a probe at once."""
    probe = NodePool._probe
    monkeypatch.setattr(NodePool, "_probe", lambda pool, endpoint, _: probe(pool, endpoint, TIMEOUT_S))
    monkeypatch.setattr(connections, "FAILOVER_CONNECT_TIMEOUT_S", TIMEOUT_S)
