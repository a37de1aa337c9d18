"""Pins the handshake message in which a listener proves its secrets."""

from kvstore.cluster.link.handshake import NodeIdentity, Welcome, decode_handshake

IDENTITY = NodeIdentity(1, "c", "n", "i", "z", "h")
WRITTEN_IDENTITY = "9601a163a16ea169a17aa168"


def test_pinned_welcome_is_decoded_with_and_without_a_second_proof() -> None:
    samples = {
        f"9402{WRITTEN_IDENTITY}c4016ec40170": Welcome(IDENTITY, b"n", b"p"),
        f"9502{WRITTEN_IDENTITY}c4016ec40170c40171": Welcome(IDENTITY, b"n", b"p", second_proof=b"q"),
    }
    assert {sample: decode_handshake(bytes.fromhex(sample)) for sample in samples} == samples
