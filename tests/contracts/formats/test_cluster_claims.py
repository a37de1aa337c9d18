"""Pins what a node says about its cluster in the handshake, and the informants that it stores."""

from kvstore.cluster.link.handshake import HandshakeReady, HandshakeRejected, Proof, decode_handshake
from kvstore.cluster.membership.founding import ClusterClaim, FoundingCheck

CLAIM = ClusterClaim("id", "h:1", True, True, False, False, {0: 7}, "c")
WRITTEN_CLAIM = "98a26964a3683a31c3c3c2c2810007a163"


def test_pinned_handshake_messages_with_a_claim_are_decoded() -> None:
    samples = {
        f"9703c4017000c0c400{WRITTEN_CLAIM}a26e31": Proof(b"p", padding=b"", claim=CLAIM, asked="n1"),
        f"9304c400{WRITTEN_CLAIM}": HandshakeReady(b"", CLAIM),
        f"9505a26e6fc400a0{WRITTEN_CLAIM}": HandshakeRejected("no", claim=CLAIM),
    }
    assert {sample: decode_handshake(bytes.fromhex(sample)) for sample in samples} == samples


def test_pinned_informants_are_decoded() -> None:
    check = FoundingCheck(bytes.fromhex("82a26e3192a3683a31c3a26e3292a3683a32c2"))
    assert check.other_cluster == {"n1": "h:1"}
    assert check.pack().hex() == "81a26e3192a3683a31c3"
    assert check.awaited("id", ["n2"], replied=()).keys() == {"n2"}
