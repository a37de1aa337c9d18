"""The sample of recent keys, and the ranking that is computed from it."""

import pytest

from kvstore.cluster.protocol.messages.stats import HotKeysReply, ReadHotKeys
from kvstore.server.stats.hot_keys import find_hot_keys, rank
from kvstore.server.stats.key_sample import KEY_READ, KEY_WRITE, Access, KeySample


def find(sample: KeySample, *grants: str) -> HotKeysReply:
    return find_hot_keys(sample, ReadHotKeys([tuple(grant.split(":", 1)) for grant in grants]))


def test_sample_is_bounded_finds_the_one_hot_key_and_forgets_it() -> None:
    now_s = 0.0
    sample = KeySample(lambda: now_s)
    for number in range(60_000):
        now_s = number / 4_000
        sample.add(KEY_READ, b"user:%d" % number if number % 10 else b"hot")
    assert len(list(sample.recent())) == 2_000
    found = find(sample, "read:")
    [key], [prefix] = rank(found.keys), rank(found.prefixes)
    assert (key.name, key.reads_per_s) == ("hot", pytest.approx(400, rel=0.25))
    assert (prefix.name, prefix.reads_per_s) == ("user:", pytest.approx(3_600, rel=0.05))
    now_s += 10
    assert find(sample, "read:") == HotKeysReply([], [])


@pytest.mark.parametrize(
    ("grants", "keys", "prefixes"),
    [
        (["read:shop/cart/"], {"shop/cart/1": 0.1}, {"shop/cart/": 0.1}),
        (["read:shop/cart/1"], {"shop/cart/1": 0.1}, {}),
        (["read:shop"], {"shop/cart/1": 0.1, "shop/secret": 0.1}, {"shop/": 0.2, "shop/cart/": 0.1}),
        (["lock:shop/"], {"shop/job": 0.1}, {"shop/": 0.1}),
        (["write:", "admin:"], {}, {}),
        ([], {}, {}),
    ],
)
def test_only_readable_names_count(grants: list[str], keys: dict[str, float], prefixes: dict[str, float]) -> None:
    sample = KeySample(lambda: 0.0)
    for key in (b"shop/cart/1", b"shop/secret", b"shopping/1"):
        sample.add(KEY_WRITE, key)
    sample.add(Access("lock", is_write=True), "shop/job")
    found = find(sample, *grants)
    assert {hot.name: hot.writes_per_s for hot in rank(found.keys)} == keys
    assert {hot.name: hot.writes_per_s for hot in rank(found.prefixes)} == prefixes
