"""Pinned samples of the policies and of a key's history, which nodes, backups and local files store."""

from msgspec import msgpack

from kvstore.cluster.model.history import Before, Entry, History, Page, Span, decode_page, history_key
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
T_MS = 1_790_000_000_000
ENTRY = Entry(7, T_MS, "anna", 1, b"v", "a/b", T_MS + 9, b"digest", Before.ABSENT, T_MS - 5, True)
HEAD = History(
    b"k", (ENTRY,), False, 9, (Page(6, 2, 4, T_MS),), True, T_MS - 99, (Span(1, 2, Before.PREVIOUS, 3, True),), True
)
TABLE = (
    PolicyTable()
    .with_policy(b"a/", Policy(2, 50), T_MS)
    .with_policy(b"a/", None, T_MS + 1)
    .with_policy(b"", Policy(3), T_MS + 2)
)
PAGED_HEAD = bytes.fromhex(
    "99c4016b919b07cf000001a0c4506c00a4616e6e6101c40176a3612f62cf000001a0c4506c09c40664696765737403cf000001a0c4506bfb"
    "c3c2099194060204cf000001a0c4506c00c3cf000001a0c4506b9d919601020103c3c2c3"
)
PAGE = bytes.fromhex(
    "919b07cf000001a0c4506c00a4616e6e6101c40176a3612f62cf000001a0c4506c09c40664696765737403cf000001a0c4506bfbc3"
)
ERASED_HEAD = bytes.fromhex("99c4016b919b01cf000001a0c4506c00c0c0c0a000c4000000c2c30090c2cf000001a0c4506c0090c3")
POLICIES_WITH_PERIODS = bytes.fromhex(
    "84a962795f70726566697881c40083ad6b6565705f76657273696f6e7303ab6b6565705f666f725f6d7300af76616c75655f62797465735f"
    "6d617800aa6368616e6765645f6d7382c402612fcf000001a0c4506c01c400cf000001a0c4506c02a873696e63655f6d7381c400cf000001"
    "a0c4506c02a5656e6465649196c402612fcf000001a0c4506c00cf000001a0c4506c010232c3"
)
POLICIES_WITH_QUOTA = bytes.fromhex(
    "84a962795f70726566697881c402612f85ad6b6565705f76657273696f6e7300ab6b6565705f666f725f6d7300af76616c75655f62797465"
    "735f6d617800a86b6579735f6d617805a962797465735f6d617809aa6368616e6765645f6d7380a873696e63655f6d7380a5656e64656490"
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


def test_formats_of_release_0_3_are_pinned() -> None:
    assert (History.decode(b"", PAGED_HEAD), decode_page(PAGE)) == (HEAD, (ENTRY,))
    head, table = msgpack.decode(PAGED_HEAD), msgpack.decode(POLICIES_WITH_PERIODS)
    head[4][0].append(None)  # Later releases have added fields, which that release ignores.
    head[1][0] += [False, 0]
    head.append(0)
    table["by_prefix"][b""] |= {"keys_max": 0, "bytes_max": 0}
    assert (HEAD.encode(), TABLE.encode()) == (msgpack.encode(head), msgpack.encode(table))
    erased = History.decode(b"", ERASED_HEAD)
    erased_head = msgpack.decode(ERASED_HEAD)
    erased_head[1][0] += [False, 0]
    erased_head.append(0)
    assert (erased.entries, erased.since_ms, HEAD.erased().encode()) == ((), T_MS, msgpack.encode(erased_head))
    assert PolicyTable.decode(POLICIES_WITH_PERIODS) == TABLE
    assert HEAD.page_key(HEAD.pages[0]) == HEAD.value_prefix + b"0000000000000006-page"


def test_formats_of_quotas_are_pinned() -> None:
    table = PolicyTable().with_policy(b"a/", Policy(keys_max=5, bytes_max=9), T_MS)
    assert (PolicyTable.decode(POLICIES_WITH_QUOTA), table.encode()) == (table, POLICIES_WITH_QUOTA)
    assert msgpack.encode(Page(6, 2, 4, 1, size=9)) == bytes.fromhex("950602040109")


def test_renewed_entry_is_pinned() -> None:
    pinned = bytes.fromhex("919c0701c001c40176a000c4000000c2c3")
    assert decode_page(pinned) == (Entry(7, 1, None, 1, b"v", is_renewed=True),)


def test_entry_after_a_clock_correction_is_pinned() -> None:
    page = (Entry(7, 9, None, 1, b"v", is_renewed=True, clock_ms=5),)
    pinned = bytes.fromhex("919d0709c001c40176a000c4000000c2c305")
    assert (decode_page(pinned), msgpack.encode(page)) == (page, pinned)


def test_head_that_is_dated_ahead_is_pinned() -> None:
    head = History(b"a", (Entry(7, 9, None, 1, b"v", clock_ms=5),), ahead_until_ms=9)
    pinned = bytes.fromhex("9ac40161919d0709c001c40176a000c4000000c2c205c3c090c20090c209")
    assert (History.decode(b"", pinned), head.encode()) == (head, pinned)
