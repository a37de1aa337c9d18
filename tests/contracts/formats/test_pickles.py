"""Pickles of the public types that were made by the released builds can still be loaded.

Each sample is named after the commit that made it. It holds a list of the objects that these tests expect.
"""

import base64
import copy
import pickle
import pickletools
from pathlib import Path
from typing import Any

import pytest

import kvstore

RECEIPT = kvstore.Receipt("strong", 3, 2, 2, ("n1", "n2"), "n1", 1)
FENCE = kvstore.Fence("lock", 7)


def load(commit: str) -> list[Any]:
    return pickle.loads(Path(__file__).with_name(f"{commit}.pickle").read_bytes())


@pytest.mark.parametrize("commit", ["4faefa2", "4ccdb3c"])
def test_results_operations_and_errors_of_a_release_are_unpickled(commit: str) -> None:
    *values, error = load(commit)[:12]
    assert values == [
        RECEIPT,
        kvstore.Value("k", b"v", "01", "text/plain", 1.5, RECEIPT),
        kvstore.Written("k", "01", "strong", 2, 3, RECEIPT),
        kvstore.Entry("k", "01", 1, "text/plain", b"v"),
        FENCE,
        kvstore.LockInfo("lock", "me", 7, 10.0, 9.0, 0, 1, (kvstore.Holder("me", 7, 10.0),)),
        kvstore.Decision("vote", "a", {"x": 1}, True),
        kvstore.Leader("e", "a", 7),
        kvstore.Put("k", b"v", "01", fence=FENCE),
        kvstore.Get("k"),
        kvstore.Delete("k", "01"),
    ]
    assert isinstance(error, kvstore.VersionMismatch)
    assert (error.detail, error.status, error.receipt, error.fields) == ("changed", 412, RECEIPT, {"version": "02"})


def test_transaction_steps_events_and_clients_of_the_second_build_are_unpickled() -> None:
    *values, cluster, async_cluster, etcd, async_file = load("4ccdb3c")[12:]
    assert values == [
        kvstore.Incr("k", 2),
        kvstore.Append("k", "v"),
        kvstore.Touch("k", 5.0),
        kvstore.GetSet("k", "v"),
        kvstore.Compare("k", exists=True),
        kvstore.Event("k", "put", "01", b"v"),
    ]
    assert type(cluster) is type(etcd) is kvstore.Client
    assert type(async_cluster) is type(async_file) is kvstore.AsyncClient


def test_fences_of_locks_keep_their_pickled_form() -> None:
    """A release without namespaces can load the first one, because it names no class but Fence."""
    absolute = b"c__builtin__\ngetattr\n(ckvstore.values.arguments\nFence\np0\nV_absolute\ng0\ntR(Vlock\nI7\ntR."
    namespaced = b"ckvstore.values.fences\nNamespacedFence\n(Vlock\nI7\nVapp/\ntR."
    for sample in (absolute, namespaced):
        assert (fence := pickle.loads(sample)) == FENCE
        assert pickletools.optimize(pickle.dumps(fence, 0)) == sample


MIRROR_COPIES = {
    "0.4.0": "gASVbwAAAAAAAAB9lIwOZmxhZ3MvY2hlY2tvdXSUjB9rdnN0b3JlLmNsaWVudC5taXJyb3JzLmNvbnRlbnRzlIwNTWlycm9yZWRWYWx1"
    "ZZSTlCmBlF2UKGgBQwR0cnVllIwQMDNiMDhkY2ZkNzgwMDAwMJR9lGVicy4=",
    "0.5.0": "gASVhAAAAAAAAAB9lIwOZmxhZ3MvY2hlY2tvdXSUjB9rdnN0b3JlLmNsaWVudC5taXJyb3JzLmNvbnRlbnRzlIwNTWlycm9yZWRW"
    "YWx1ZZSTlCmBlF2UKGgBQwR0cnVllIwQMDNiMDhkY2ZkNzgwMDAwMJR9lIwGdHlwaW5nlIwDQW55lJOUiHNLAGVicy4=",
}


@pytest.mark.parametrize("release", MIRROR_COPIES)
def test_mirrored_value_of_a_release_works_like_a_new_one(release: str) -> None:
    (loaded,) = pickle.loads(base64.b64decode(MIRROR_COPIES[release])).values()
    for found in (loaded, copy.copy(loaded), copy.deepcopy(loaded), pickle.loads(pickle.dumps(loaded))):
        assert found == kvstore.MirroredValue("flags/checkout", b"true", "03b08dcfd7800000")
        assert found.json() is True
        assert kvstore.MirrorSnapshot({found.key: found}).setting(found.key, default=False) is True


def test_pickle_of_a_mirrored_value_has_only_its_fields() -> None:
    """Every release can load this form, and a decoded object that cannot be pickled does not matter."""
    found = kvstore.MirroredValue("k", b"1", "01")
    assert found.json() == 1
    sample = b"ckvstore.client.mirrors.contents\nMirroredValue\n(Vk\nC\x011V01\ntR."
    assert pickle.loads(sample) == found
    assert pickle.dumps(found) == pickle.dumps(pickle.loads(sample))


@pytest.mark.parametrize("commit", ["4faefa2", "4ccdb3c"])
def test_unpickled_values_can_be_copied_and_pickled_again(commit: str) -> None:
    values = load(commit)[:11] + load(commit)[12:18]
    assert copy.deepcopy(values) == pickle.loads(pickle.dumps(values)) == values
