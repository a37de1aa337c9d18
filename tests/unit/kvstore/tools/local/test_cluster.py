"""Tests of how a local cluster chooses its ports and the environment of its nodes."""

import socket

import pytest

from kvstore.tools.local import cluster


def test_free_layout_skips_ports_that_are_claimed_or_in_use(monkeypatch: pytest.MonkeyPatch) -> None:
    layout, claim = cluster.free_layout()
    monkeypatch.setattr(cluster, "BASE_PORTS", range(layout.base_port, layout.base_port + 1))
    with pytest.raises(cluster.ClusterFailed, match="no free ports"):
        cluster.free_layout()
    claim.close()
    with socket.create_server((cluster.HOST, layout.peer_port(2))), pytest.raises(cluster.ClusterFailed):
        cluster.free_layout()
    again, claim = cluster.free_layout()
    claim.close()
    assert again == layout


def test_node_environment_omits_inherited_kvstore_variables(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KVSTORE_CONSISTENCY", "weak")
    monkeypatch.setenv("PATH", "/bin")
    environment = cluster.plain_environment()
    assert environment["PATH"] == "/bin"
    assert not [name for name in environment if name.startswith("KVSTORE_")]
