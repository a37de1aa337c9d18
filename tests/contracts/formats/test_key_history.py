"""Pinned samples of the policies and of a key's history, which nodes, backups and local files store."""

from __future__ import annotations

from msgspec import msgpack

from kvstore.cluster.model.history import Entry, History, history_key
from kvstore.cluster.model.policies import POLICIES_KEY, Policy, PolicyTable
from kvstore.storage.record import Record

POLICIES = bytes.fromhex(
    "82a962795f70726566697881c407636f6e6669672f83ad6b6565705f76657273696f6e7314ab6b6565705f666f725f6d73ce05265c00af76"
    "616c75655f62797465735f6d6178cd1000aa6368616e6765645f6d7381c407636f6e6669672fcf000001a0c4506c00"
)
HISTORY = bytes.fromhex(
    "93c408636f6e6669672f61939803cf000001a0c4506c03a4616e6e61c0c0a000c4009802cf000001a0c4506c02a66465706c6f79cd0201c0"
    "a3612f6200c4083e2c09a9efe3b1689801cf000001a0c4506c01c005c405736d616c6caa746578742f706c61696ecf000001a0c4515660c4"
    "08217cde4b079cbb11c3"
)


def test_pinned_policies_are_decoded() -> None:
    expected = PolicyTable({b"config/": Policy(20, 86_400_000, 4_096)}, {b"config/": 1_790_000_000_000})
    assert (POLICIES_KEY, PolicyTable.decode(POLICIES)) == (b"\0policies", expected)


def test_pinned_history_is_decoded() -> None:
    history = History.decode(b"", HISTORY)
    deletion, large, small = history.entries
    assert (history.key, history.is_complete, history.pages) == (b"config/a", True, ())
    assert (deletion.version, deletion.time_ms, deletion.token, deletion.size) == (3, 1_790_000_000_003, "anna", None)
    assert (large.size, large.value, large.has_value_key, small.has_value_key) == (513, None, True, False)
    assert (small.value, small.content_type, small.expires_at_ms) == (b"small", "text/plain", 1_790_000_060_000)
    assert large.has_state_of(Entry.of(Record(9, 9, False, bytes(513), "a/b"), 0))


def test_internal_keys_of_a_history_keep_their_names() -> None:
    history = History.decode(b"", HISTORY)
    assert history_key(history.key) == b"\0history/config/a"
    assert (
        history.value_key(history.entries[1]) == b"\x00history-value/2b605ee6c8027b7240c0163f27c24e36/0000000000000002"
    )
    assert history_key(b"k" * 961) == b"\0history/" + b"k" * 960 + b"4c9d000bc69170367e741b4ad02606a3"
