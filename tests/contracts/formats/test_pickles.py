"""Fences and mirrored values keep their pickled form, because applications pass them between processes."""

import pickle
import pickletools

import kvstore

FENCE = kvstore.Fence("lock", 7)


def test_fences_of_locks_keep_their_pickled_form() -> None:
    absolute = b"c__builtin__\ngetattr\n(ckvstore.values.arguments\nFence\np0\nV_absolute\ng0\ntR(Vlock\nI7\ntR."
    namespaced = b"ckvstore.values.fences\nNamespacedFence\n(Vlock\nI7\nVapp/\ntR."
    for sample in (absolute, namespaced):
        assert (fence := pickle.loads(sample)) == FENCE
        assert pickletools.optimize(pickle.dumps(fence, 0)) == sample


def test_pickle_of_a_mirrored_value_has_only_its_fields() -> None:
    """A decoded object that cannot be pickled does not matter."""
    found = kvstore.MirroredValue("k", b"1", "01")
    assert found.json() == 1
    sample = b"ckvstore.client.mirrors.contents\nMirroredValue\n(Vk\nC\x011V01\ntR."
    assert pickle.loads(sample) == found
    assert pickle.dumps(found) == pickle.dumps(pickle.loads(sample))
