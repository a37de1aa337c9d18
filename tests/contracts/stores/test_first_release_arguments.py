"""Arguments that the first release accepted still work, on every store."""

import ctypes
import decimal
import math
import uuid
from collections import namedtuple
from pathlib import PurePosixPath
from types import SimpleNamespace


class Message:
    def __bytes__(self):
        return b"hi"


class Packet(ctypes.Structure):
    _fields_ = (("OP", ctypes.c_char), ("body", ctypes.c_char))


def test_value_may_be_an_object_with_a_bytes_method_or_a_ctypes_structure(db, key):
    for value in (Message(), Packet(b"h", b"i"), PurePosixPath("hi")):
        db.put(key, value)
        assert db.get(key).value == b"hi"
        db.compare_and_set(key, value, None)


def test_vote_value_may_contain_types_with_an_unambiguous_json_form(db, key):
    point = namedtuple("Point", "x y")(1, 2)
    proposed = {1: 2, "big": -(2**70) - 1, "set": {3}, "bytes": b"ab", "exact": decimal.Decimal("1.10"), "point": point}
    expected = {"1": 2, "big": -(2**70) - 1, "set": [3], "bytes": "YWI=", "exact": "1.10", "point": [1, 2]}
    assert db.vote(key, "me", proposed).value == db.vote_result(key).value == expected


def test_names_prefixes_and_numbers_accept_convertible_types(db, key):
    identity = uuid.uuid4()
    written = db.put(f"{identity}/a", "v", content_type=False)
    db.put(bytearray(written.key.encode()), "w", if_match=SimpleNamespace(version=written.version))
    for prefix in (identity, PurePosixPath(str(identity))):
        assert [entry.key for entry in db.list(prefix, limit=math.inf)] == [written.key]
    assert db.vote(key, identity).winner == str(identity)
    for wait in (False, -0.5):
        with db.lock(key, owner=identity, wait=wait, permits=2.0):
            assert (db.lock_info(key).holder, db.lock_info(key).permits) == (str(identity), 2)
