"""Pinned messages and stored values of peer protocols 6 and 8, which cover atomic operations, transactions and watches.

Later releases must read all of them.
"""

import lzma
from pathlib import Path

import pytest
from msgspec import msgpack

from kvstore import OutcomeUnknown
from kvstore.api.paths import GENERATED_KEY_PREFIX
from kvstore.backends.file.store import FileStore
from kvstore.client.sync.client import Client
from kvstore.cluster.link.frames import ReplyFrame, RequestFrame, decode_replies, decode_requests
from kvstore.cluster.model import intents, operations
from kvstore.cluster.model.requests import FencingToken
from kvstore.cluster.model.sessions import SessionVersions
from kvstore.cluster.protocol.messages import watches as watch
from kvstore.cluster.protocol.messages.replication import Forward, ForwardReply, IsTxnRunning, TxnRunningReply
from kvstore.cluster.runtime.clock import SystemClock
from kvstore.cluster.transactions.priority_lock import PRIORITY_LOCK_KEY
from kvstore.storage.ballot import unix_ms_of
from kvstore.storage.record import Record

OLD = Record(2, 1, False, b"old", "t")
NEW = Record(3, 3, False, b"new", "t")
ATTEMPT = intents.TxnAttempt(record_key=b"r", number=1, node_id=2, began_ms=3)
RESULT = operations.OperationResult(version=1, size=2, expires_at_ms=3, returned_value=OLD, replicas=("n1",))
INVALID_VALUE = operations.InvalidValue(reason="out-of-range", version=1, number="2")
OUTCOME = intents.TxnOutcome(number=1, versions={b"k": 3}, fingerprint=b"f", result=intents.TxnApplied([RESULT]))
ACTIONS = (
    operations.GetAction(),
    operations.SetAction(b"v", "t", keeps_ttl=True),
    operations.AddAction(by="1", maximum="2"),
    operations.AppendAction(b"v", "t", 9),
)
CHANGES = [
    operations.AtomicOperation(
        operations.TouchAction(), equals=b"v", fence=FencingToken("l", 1), ttl_ms=2, queue_ticket=3, now_ms=4
    ),
    intents.WriteIntent(ATTEMPT, tuple(map(operations.AtomicOperation, ACTIONS)), waits=True, now_ms=1),
    intents.ResolveIntent(ATTEMPT, committed=3),
    intents.CommitOrAbort(
        ATTEMPT, intents.TxnOutcome(1, {}, b"", operations.OperationFailed(index=2, reason=INVALID_VALUE))
    ),
    intents.AllowExpiry(number=1),
]
REQUESTS = [
    *(Forward(b"k", change, 2, 9) for change in CHANGES),
    IsTxnRunning(number=1),
    watch.ReadChangeLog(prefixes=(b"p",), boot_id=1, position=2, long_poll_node_id=3, lookback=4),
    watch.ListExpiringKeys(prefix=b"p", after=b"k", from_ms=1, until_ms=2),
]
REPLIES = [
    ForwardReply(RESULT),
    TxnRunningReply(True),
    watch.ChangeLogPage(
        boot_id=1,
        position=2,
        entries=[watch.ChangeLogEntry(1, b"k", NEW, True, rank=6, previous_rank=2)],
        is_contiguous=False,
    ),
    watch.ExpiringKeys(expiries=[(b"k", 1)], complete=True),
]


def test_pinned_protocol_6_messages_are_decoded() -> None:
    requests = bytes.fromhex(
        "950708099892009504c4016b98049105920000c4017692a16c01020304020992019504c4016b960594c4017201020394980491019200"
        "00c0c000000098049502c40176a174c3c2920000c0c000000098049403a131c0a132920000c0c000000098049404c40176a174099200"
        "00c0c0000000c3c201020992029504c4016b930694c4017201020303020992039504c4016b930794c40172010203940180c400930202"
        "9508ac6f75742d6f662d72616e676501a13290020992049504c4016b92080102099205923c019206963d91c40170010203049207953e"
        "c40170c4016b0102c400"
    )
    replies = bytes.fromhex(
        "9407949200921b9607010203970201c2c4036f6c64a17400c091a26e319201923cc39202963d0102919601c4016b970303c2c4036e65"
        "77a17400c0c30602c2c39203933e9192c4016b01c30000"
    )
    assert decode_requests(requests) == RequestFrame(7, 8, 9, list(enumerate(REQUESTS)))
    assert decode_replies(replies) == ReplyFrame(7, list(enumerate(REPLIES)))


def test_pinned_protocol_13_commit_that_awaits_confirmation_is_decoded() -> None:
    encoded = bytes.fromhex("940794c40172010203c0929281c4016b0304950181c4016b03c400920190c400")
    outcome = intents.TxnOutcome(1, {b"k": 3}, b"", intents.TxnApplied([]))
    step = msgpack.decode(encoded, type=intents.CommitOrAbort)
    assert step == intents.CommitOrAbort(ATTEMPT, None, (intents.Unconfirmed({b"k": 3}, epoch=4), outcome))


def test_pinned_protocol_16_step_that_completes_an_intent_is_decoded() -> None:
    encoded = bytes.fromhex("970594c4017201020390c2c200990303c2c4036e6577a17400c0c0c0")
    assert msgpack.decode(encoded, type=intents.WriteIntent) == intents.WriteIntent(ATTEMPT, (), after=NEW)


def test_pinned_intent_and_transaction_record_are_decoded() -> None:
    intent = bytes.fromhex("9494c4017201020303970201c2c4036f6c64a17400c0970303c2c4036e6577a17400c0")
    txn_record = bytes.fromhex("94940181c4016b03c401669201919607010203970201c2c4036f6c64a17400c091a26e31910405c3")
    found = intents.intent_of(Record(3, 1, False, intent, "\0intent"))
    assert found == intents.Intent(ATTEMPT, version=3, before=OLD, after=NEW)
    found = intents.txn_record_of(Record(3, 3, False, txn_record))
    assert found == intents.TxnRecord(OUTCOME, aborted=(4,), kept_until_ms=5, has_open_intents=True)


def test_priority_flag_priority_lock_key_and_generated_key_prefix_do_not_change() -> None:
    has_priority = [intents.TxnAttempt(b"r", number, 0, 0).has_priority for number in (6, 7)]
    assert (has_priority, PRIORITY_LOCK_KEY, GENERATED_KEY_PREFIX) == ([False, True], b"\0precedence", "kv-auto-")


def test_pinned_session_token_is_decoded() -> None:
    assert SessionVersions("v1.O2W90zQgAAAAAAAAAAc").reserve(b"k") == 7


def test_pinned_file_still_serves_its_change_log_and_idempotency_records(tmp_path: Path) -> None:
    class FrozenClock(SystemClock):
        def wall_ms(self) -> int:
            return unix_ms_of(0x03A3627AFD000000)

    (file := tmp_path / "db").write_bytes(lzma.decompress(Path(__file__).with_name("watched.db.xz").read_bytes()))
    with Client(FileStore(file, clock=FrozenClock())) as db, db.watch("", after="2-f2ca5b30") as watch:
        assert next(iter(watch)).key == "n"
        before = db.get("n").version
        with pytest.raises(OutcomeUnknown, match="cannot be compared"):  # The record has no current fingerprint.
            db.incr("n", 5, idempotency_key="once")
        assert db.get("n").version == before
