"""Pinned copies of the token table, as protocol 22 sends them and members store them. Later releases must read them."""

from msgspec import msgpack

from kvstore.cluster.monitors.agreed_time import RELEASE_MARK
from kvstore.cluster.protocol.messages.heartbeats import HeartbeatReply
from kvstore.cluster.protocol.messages.tokens import CopyVersion, FetchTokens, StoreTokens, TableCopy, TokensStored
from kvstore.cluster.tokens.copies import SAVED_TOKENS
from kvstore.cluster.tokens.lease import SavedCopy

COPY = TableCopy(epoch=2, version=5, table=b"\x90")


def test_pinned_saved_copy_is_decoded() -> None:
    assert (SAVED_TOKENS, RELEASE_MARK) == ("token_table", b"\n")
    stored = "83aa636c75737465725f6964a163a4636f707994cd014a0205c40190ab67656e65726174696f6e73810003"
    assert msgpack.decode(bytes.fromhex(stored), type=SavedCopy) == SavedCopy("c", COPY, {0: 3})


def test_pinned_messages_are_decoded() -> None:
    for pinned, message in {
        "91cd014a": FetchTokens(),
        "94cd014a0205c40190": COPY,
        "92cd014b94cd014a0205c40190": StoreTokens(COPY),
        "91cd014b": TokensStored(),
        "dc00151d010200c000c300160000c080c0c2000590cd0834920205c3": HeartbeatReply(
            1,
            2,
            protocol=22,
            policies_version=5,
            policy_lease_ms=2100,
            tokens_version=CopyVersion(2, 5),
            is_gate_open=True,
        ),
    }.items():
        assert msgpack.decode(bytes.fromhex(pinned), type=type(message)) == message
