"""Tests the rule that merges JSON patches, puts and deletes, and the limits of patches and their marks."""

import json
import sqlite3
from contextlib import closing
from random import Random

import pytest
from msgspec.structs import replace

from kvstore.cluster.model.changes import Merge
from kvstore.cluster.model.operations import AtomicOperation, InvalidValue, PatchAction, SetAction, TouchAction
from kvstore.cluster.model.patches import (
    DEPTH_MAX,
    DOCUMENT_BYTES_MAX,
    MARKS_BYTES_MAX,
    NoObject,
    checked_patch,
    without_marks_up_to,
)
from kvstore.storage.ballot import EPOCH_MS, ballot_of
from kvstore.storage.record import Record
from tests.specification.model.merge_patch import merge_patch
from tests.support.merge_patches import draw_object

RFC_EXAMPLES = [  # RFC 7396, appendix A
    ('{"a":"b"}', '{"a":"c"}', '{"a":"c"}'),
    ('{"a":"b"}', '{"b":"c"}', '{"a":"b","b":"c"}'),
    ('{"a":"b"}', '{"a":null}', "{}"),
    ('{"a":"b","b":"c"}', '{"a":null}', '{"b":"c"}'),
    ('{"a":["b"]}', '{"a":"c"}', '{"a":"c"}'),
    ('{"a":"c"}', '{"a":["b"]}', '{"a":["b"]}'),
    ('{"a":{"b":"c"}}', '{"a":{"b":"d","c":null}}', '{"a":{"b":"d"}}'),
    ('{"a":[{"b":"c"}]}', '{"a":[1]}', '{"a":[1]}'),
    ('["a","b"]', '["c","d"]', '["c","d"]'),
    ('{"a":"b"}', '["c"]', '["c"]'),
    ('{"a":"foo"}', "null", "null"),
    ('{"a":"foo"}', '"bar"', '"bar"'),
    ('{"e":null}', '{"a":1}', '{"e":null,"a":1}'),
    ("[1,2]", '{"a":"b","c":null}', '{"a":"b"}'),
    ("{}", '{"a":{"bb":{"ccc":null}}}', '{"a":{"bb":{}}}'),
]
ABSENT = Record(1, 1, False, None)


def stored(value, version=1, **fields):
    return Record(version, version, False, value, "text/plain", **fields)


def patching(patch, version=0):
    text = patch if isinstance(patch, bytes) else json.dumps(patch).encode()
    return AtomicOperation(PatchAction(checked_patch(text), DOCUMENT_BYTES_MAX, version))


def apply(record, operation):
    return operation.apply(record, max(record.version, 10**6) + 1)


def deliver(record, version, is_patch, body):
    if is_patch:
        return apply(record, patching(body, version))
    value = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
    return apply(record, Merge(Record(version, version, True, value))) or record


def in_version_order(writes):
    value = None
    for _, is_patch, body in sorted({write[0]: write for write in writes}.values(), key=lambda write: write[0]):
        value = merge_patch(value, body) if is_patch else body
    return value


@pytest.mark.parametrize(("original", "patch", "result"), RFC_EXAMPLES)
def test_examples_of_the_rfc(original, patch, result):
    """A merge patch that is no object is a put, and is refused. So is a strong patch of a value that is no object."""
    if not patch.startswith("{"):
        with pytest.raises(NoObject, match="it is JSON of the type"):
            checked_patch(patch.encode())
        return
    assert deliver(stored(original.encode()), 2, True, patch.encode()).value == result.encode()
    strong = apply(stored(original.encode()), patching(patch.encode()))
    assert (strong and strong.value) == (result.encode() if original.startswith("{") else None)


@pytest.mark.parametrize("seed", range(4))
def test_patches_agree_with_sqlite(seed):
    random = Random(seed)
    with closing(sqlite3.connect(":memory:")) as database:
        for _ in range(500):
            document, patch = json.dumps(draw_object(random)), json.dumps(draw_object(random))
            (expected,) = database.execute("SELECT json_patch(?, ?)", (document, patch)).fetchone()
            assert json.loads(apply(stored(document.encode()), patching(patch.encode())).value) == json.loads(expected)


@pytest.mark.parametrize("seed", range(4))
def test_any_order_of_delivery_gives_the_order_of_versions(seed):
    random = Random(seed)
    for _ in range(300):
        writes = [
            (version, True, draw_object(random))
            if random.random() < 0.75
            else (version, False, random.choice([draw_object(random), None, b"not JSON"]))
            for version in range(2, random.randint(4, 10))
        ]
        order = writes + random.choices(writes, k=3)
        random.shuffle(order)
        record = ABSENT
        for count, write in enumerate(order, 1):
            record = deliver(record, *write)
            value = record.value if record.value in (None, b"not JSON") else json.loads(record.value)
            assert value == in_version_order(order[:count]), order[:count]
            watermark = min([each[0] for each in order[count:]], default=100) - 1
            record = without_marks_up_to(record, random.choice((0, watermark)))
            if record.value and record.marks and random.random() < 0.2:
                record = apply(record, AtomicOperation(TouchAction()))
        assert not without_marks_up_to(record, 100).marks


def test_numbers_keep_their_text():
    document = b'{"a": 1.10, "b": {"c": 1E400, "d": -0, "e": [ 1e-7 ]}, "f": 123456789012345678901234567890}'
    patched = apply(stored(document), patching(b'{"b": {"g": 0.30000000000000000000001}, "h": 2.50}')).value
    assert patched == (
        b'{"a":1.10,"b":{"c":1E400,"d":-0,"e":[ 1e-7 ],"g":0.30000000000000000000001},'
        b'"f":123456789012345678901234567890,"h":2.50}'
    )


def test_byte_order_marks_and_line_ends_change_nothing():
    patched = apply(stored(b'\xef\xbb\xbf{\r\n"a": 1}\r\n'), patching(b'\xef\xbb\xbf {"b" :\r\n null, "c": 2}\r\n'))
    assert patched.value == b'{"a":1,"c":2}'


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        (b"", "it is empty"),
        (b"[1]", "of the type array"),
        (b"5", "of the type int"),
        (b'{"a":', "not valid JSON"),
        (b'{"a":NaN}', "not valid JSON"),
        (b'{"a":"\xe9"}', "not UTF-8 at byte 6"),
        (b'{"a":' + b"[" * 400_000 + b"]" * 400_000 + b"}", "nested"),
    ],
    ids=lambda each: each if isinstance(each, str) else "",
)
def test_text_that_is_no_object_is_refused_with_its_cause(text, cause):
    with pytest.raises(NoObject, match=cause):
        checked_patch(text)
    refusal = patching({"b": 1}).outcome(stored(text), 2, ())
    assert (refusal.reason, cause in refusal.number) == ("value-mismatch", True)


@pytest.mark.parametrize(("opening", "closing"), [(b'{"a":', b"}"), (b"[", b"]")])
def test_depth_is_limited(opening, closing):
    def nested(depth):
        return b'{"text":"\\"[[[{{{","a":' + opening * (depth - 1) + b"1" + closing * (depth - 1) + b"}"

    assert apply(ABSENT, patching(nested(DEPTH_MAX))).value == nested(DEPTH_MAX)
    with pytest.raises(NoObject, match="more than 32 levels"):
        checked_patch(nested(DEPTH_MAX + 1))


def test_size_is_limited():
    fitting = {"a": "x" * (DOCUMENT_BYTES_MAX - 8)}
    full = apply(ABSENT, patching(fitting))
    assert len(full.value) == DOCUMENT_BYTES_MAX
    assert patching({"b": 1}).outcome(full, 10**7, ()) == InvalidValue("too-large", full.version)
    assert apply(full, patching({"a": None})).value == b"{}"


def test_marks_are_bounded_and_a_late_patch_still_applies():
    record = stored(b"{}")
    for version in range(10, 40):
        record = deliver(record, version, True, {f"{version}/{number}": None for number in range(500)})
        assert len(record.marks) <= MARKS_BYTES_MAX
    assert deliver(record, 5, True, {"late": 1, "39/0": 1}).value == b'{"late":1}'
    assert deliver(record, 5, False, {"put": 1}) is record


def test_patch_keeps_the_expiry_time_and_the_content_type():
    patched = apply(stored(b"{}", expires_at_ms=5), patching({"a": 1}))
    assert (patched.expires_at_ms, patched.content_type) == (5, "text/plain")
    assert apply(ABSENT, patching({})).content_type == "application/json"


def test_late_put_that_expired_before_a_patch_leaves_only_the_patch():
    put_at, patch_at = (ballot_of(EPOCH_MS + ms, 0, 0) for ms in (1_000, 9_000))
    patched = patching({"b": 1}, patch_at).apply(ABSENT, patch_at + 1)
    put = Record(put_at, put_at, True, b'{"a":1}', "", EPOCH_MS + 5_000)
    merged = Merge(put).apply(patched, patch_at + 2)
    assert (merged.value, merged.expires_at_ms) == (b'{"b":1}', 0)
    merged = Merge(replace(put, expires_at_ms=EPOCH_MS + 20_000)).apply(patched, patch_at + 2)
    assert (merged.value, merged.expires_at_ms) == (b'{"a":1,"b":1}', EPOCH_MS + 20_000)


def test_any_other_write_clears_the_marks_and_beats_earlier_patches():
    replaced = apply(deliver(ABSENT, 5, True, {"a": 1}), AtomicOperation(SetAction(b"{}", keeps_ttl=True)))
    assert not replaced.marks
    assert deliver(replaced, 6, True, {"b": 1}).value == b"{}"


def test_late_put_that_would_make_the_document_too_large_is_dropped_for_good():
    half = "x" * (DOCUMENT_BYTES_MAX // 2)
    patched = deliver(stored(b'{"old":1}'), 5, True, {"later": half})
    record = deliver(patched, 3, False, {"earlier": half})
    assert record.value == patched.value
    shrunk = deliver(record, 6, True, {"later": None})
    assert deliver(shrunk, 3, False, {"earlier": half}).value == b'{"old":1}'
