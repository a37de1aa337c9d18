"""Tests the advice that a node gets when it fails a peer's identity check."""

import pytest
from msgspec import structs

from kvstore.cluster.link.handshake import PROTOCOL_VERSION, NodeIdentity, check_caller_identity

CALLER = NodeIdentity(PROTOCOL_VERSION, "cluster", "n3", "directory.process", "", "n3:7001")
OTHER = structs.replace(CALLER, incarnation="directory.other")


@pytest.mark.parametrize(
    ("address", "found", "blames_dns"),
    [
        ("n3.example:7101", "Cannot connect to n3.example:7101: Connection refused. Check that it runs", True),
        ("n3:7101", "Rejected by the peer: Wrong node: n3 was dialled, but n1 answered", True),
        ("n3.example:7101", OTHER, False),
        ("10.0.0.3:7101", "Timeout", False),
        ("[fd00::3]:7101", "Timeout", False),
    ],
)
def test_only_a_host_name_at_which_nothing_answers_points_to_dns(
    address: str, found: NodeIdentity | str, blames_dns: bool
) -> None:
    reason = str(check_caller_identity("n3", address, CALLER, found))
    assert ("DNS cache" in reason, "--new-cluster" in reason) == (blames_dns, not blames_dns)
