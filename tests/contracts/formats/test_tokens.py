"""Pinned samples of the token table, and of the offline tokens that a node saves in its metadata."""

import msgspec

from kvstore.server.auth.saved_tokens import SavedTokens
from kvstore.server.auth.tokens import by_name, decode, digest_of, encode
from kvstore.server.member.token_store import OFFLINE_TOKENS

TABLE = bytes.fromhex(
    "9186a46e616d65a473686f70a6646967657374c420cc8f8a9cb1be2c764baf7060738aa328879b6d7c025b193d29c2346c1183c767a66772"
    "616e74739292a472656164a46170702f92a561646d696ea0aa637265617465645f6d73cf000001a2a126bc00aa637265617465645f6279a4"
    "726f6f74aa657870697265735f6d73cf000001a2dcc18600"
)
"""A table that the first version with tokens wrote."""
OFFLINE_TABLE = bytes.fromhex(
    "9187a46e616d65a474696c6ca6646967657374c420cc8f8a9cb1be2c764baf7060738aa328879b6d7c025b193d29c2346c1183c767a66772"
    "616e74739192a472656164a46170702faa637265617465645f6d73cf000001a0c4506c00aa637265617465645f6279a4726f6f74aa657870"
    "697265735f6d73c0aa6f66666c696e655f6d73ce05265c00"
)
RATE_TABLE = bytes.fromhex(
    "9188a46e616d65a36a6f62a6646967657374c420cc8f8a9cb1be2c764baf7060738aa328879b6d7c025b193d29c2346c1183c767a6677261"
    "6e74739192a472656164a46170702faa637265617465645f6d73cf000001a0c4506c00aa637265617465645f6279a4726f6f74aa65787069"
    "7265735f6d73c0aa6f66666c696e655f6d73ce05265c00aa726174655f7065725f73cd01f4"
)
ROTATED_TABLE = bytes.fromhex(
    "9389a46e616d65a473686f70a6646967657374c42011507a0e2f5e69d5dfa40a62a1bd7b6ee57e6bcd85c67c9b8431b36fff21c437a66772"
    "616e74739192a472656164a46170702faa637265617465645f6d73cf000001a0c4506c00aa637265617465645f6279a4726f6f74aa657870"
    "697265735f6d73cf000001a0c4d9c040aa6f66666c696e655f6d73c0aa726174655f7065725f73c0ab6c69666574696d655f6d73ce007a12"
    "0089a46e616d65a473686f70a6646967657374c420cba06b5736faf67e54b07b561eae94395e774c517a7d910a54369e1263ccfbd4a66772"
    "616e74739192a472656164a46170702faa637265617465645f6d73cf000001a0c4506c00aa637265617465645f6279a4726f6f74aa657870"
    "697265735f6d73cf000001a0c46098a0aa6f66666c696e655f6d73c0aa726174655f7065725f73c0ab6c69666574696d655f6d73ce007a12"
    "0089a46e616d65a473686f70a6646967657374c42011507a0e2f5e69d5dfa40a62a1bd7b6ee57e6bcd85c67c9b8431b36fff21c437a66772"
    "616e74739192a472656164a46170702faa637265617465645f6d73cf000001a0c4506c00aa637265617465645f6279a4726f6f74aa657870"
    "697265735f6d73cf000001a0c4d9c040aa6f66666c696e655f6d73c0aa726174655f7065725f73c0ab6c69666574696d655f6d73ce007a12"
    "00"
)
SAVED_TOKENS = bytes.fromhex(
    "86aa636c75737465725f6964a26331a776657273696f6e07a6746f6b656e739187a46e616d65a474696c6ca6646967657374c420cc8f8a9c"
    "b1be2c764baf7060738aa328879b6d7c025b193d29c2346c1183c767a66772616e74739192a472656164a46170702faa637265617465645f"
    "6d73cf000001a0c4506c00aa637265617465645f6279a4726f6f74aa657870697265735f6d73c0aa6f66666c696e655f6d73ce05265c00a7"
    "726561645f6d73cf000001a0c4506fe8a873617665645f6d73cf000001a0c45077b8a66167655f6d73cd07d0"
)


def test_pinned_token_table_is_decoded() -> None:
    (token,) = decode(TABLE)
    assert (token.name, token.digest, token.created_by) == ("shop", digest_of("kvs_" + "0" * 64), "root")
    assert (list(map(str, token.grants)), token.expires_ms) == (["read:app/", "admin:"], 1_799_000_000_000)
    assert (token.offline_ms, token.rate_per_s) == (None, None)


def test_pinned_table_with_an_offline_token_is_decoded() -> None:
    (token,) = decode(OFFLINE_TABLE)
    assert (token.name, token.offline_ms) == ("till", 86_400_000)


def test_pinned_table_with_a_rate_is_decoded() -> None:
    (token,) = decode(RATE_TABLE)
    assert (token.name, token.offline_ms, token.rate_per_s) == ("job", 86_400_000, 500)


def test_pinned_table_with_a_rotated_token_is_decoded_and_encoded() -> None:
    rows = decode(ROTATED_TABLE)
    (token,) = by_name(rows).values()
    secrets = [(digest_of("new"), 1_790_009_000_000), (digest_of("old"), 1_790_001_060_000)]
    assert ([(row.digest, row.expires_ms) for row in token.rows], token.current.lifetime_ms) == (secrets, 8_000_000)
    assert rows[0] == rows[-1] == token.current  # Older releases revoke the first row, and restore the last.
    assert decode(encode([token], 1_790_001_059_999)) == rows
    assert decode(encode([token], 1_790_001_060_000)) == [token.current]


def test_pinned_saved_tokens_are_decoded() -> None:
    expected = SavedTokens("c1", 7, decode(OFFLINE_TABLE), 1_790_000_001_000, 1_790_000_003_000, 2_000)
    assert (OFFLINE_TOKENS, msgspec.msgpack.decode(SAVED_TOKENS, type=SavedTokens)) == ("offline_tokens", expected)
