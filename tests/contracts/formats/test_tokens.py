"""A pinned table of access tokens, written by the first version that supported tokens."""

from __future__ import annotations

from kvstore.server.auth.tokens import decode, digest_of

TABLE = bytes.fromhex(
    "9186a46e616d65a473686f70a6646967657374c420cc8f8a9cb1be2c764baf7060738aa328879b6d7c025b193d29c2346c1183c767a66772"
    "616e74739292a472656164a46170702f92a561646d696ea0aa637265617465645f6d73cf000001a2a126bc00aa637265617465645f6279a4"
    "726f6f74aa657870697265735f6d73cf000001a2dcc18600"
)


def test_pinned_token_table_is_decoded() -> None:
    (token,) = decode(TABLE)
    assert (token.name, token.digest, token.created_by) == ("shop", digest_of("kvs_" + "0" * 64), "root")
    assert (list(map(str, token.grants)), token.expires_ms) == (["read:app/", "admin:"], 1_799_000_000_000)
