"""Tests of the health flags of peers."""

from kvstore.cluster.membership.health import HealthFlag, NodeHealth, PeerHealth


def test_peer_is_writable_only_without_health_flags() -> None:
    """Client routing relies on this rule: it treats any entry in a member's `unfit` list as not writable."""
    health = PeerHealth(lambda node_id: True, 9, NodeHealth())
    for flag in HealthFlag:
        health.note_flags(0, flag)
        assert not health.is_writable(0)
    health.note_flags(0, HealthFlag(0))
    assert health.is_writable(0)
