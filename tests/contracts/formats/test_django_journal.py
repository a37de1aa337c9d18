"""A worker finds and reads the journal of skipped cache writes that a worker of an earlier release has left."""

import os
from contextlib import closing

from kvstore.integrations.django import KvstoreCache
from kvstore.integrations.django.repairs import add_record, content_type_of, touch_record

PATH = "3f2ef242e6ccbc1452f036d58aeb01e6/ff"
SAMPLE = b"""
["django-cache//:1:k","set","000102030405060708090a0b0c0d0e0f"]
["django-cache//:1:k","add","00010203040506076b86b273ff34fce1"]
["django-cache//:1:k","touch","                          60.000"]"""


def test_pinned_journal_is_read(tmp_path):
    shard = tmp_path / f"kvstore-django-{os.geteuid()}" / PATH
    shard.parent.mkdir(parents=True)
    shard.write_bytes(SAMPLE)
    cache = KvstoreCache("http://127.0.0.1:2,127.0.0.1:1", {"OPTIONS": {"journal_dir": tmp_path}})
    with closing(cache._connection):
        skipped_set, add, touch = cache._repairer._skipped.find(["django-cache//:1:k"])
    assert skipped_set.call == "set"
    assert content_type_of(add) == "application/octet-stream;id=0001020304050607"
    assert add.detail[16:] == add_record(add.key, b"1").detail[16:]
    assert touch == touch_record(touch.key, 60)
