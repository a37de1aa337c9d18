"""Listings with bounds, in reverse and with a delimiter, compared with a model of the keys."""

import random
from typing import Any

import pytest

import kvstore
from kvstore import Client, Delete, Entry, Put
from tests.support.cluster_harness import wait_until

LETTERS = ["a", "b", "/", "/", "é", "€", "_", "\U0010ffff"]
DELIMITERS = [None, None, "/", "/", "//", "a/", "é", "_"]


def random_text(source: random.Random, shortest: int, longest: int) -> str:
    return "".join(source.choices(LETTERS, k=source.randint(shortest, longest)))


def expected_items(keys: set[str], prefix: str, options: dict[str, Any]) -> list[tuple[str, bool]]:
    """Return the key and `is_prefix` of each entry that a listing must have. Code points sort like their UTF-8."""
    start, end, after, delimiter = (options[name] for name in ("start", "end", "after", "delimiter"))
    items = set()
    for key in keys:
        is_in_range = key.startswith(prefix) and key >= (start or "") and (not end or key < end)
        head, found, _ = key[len(prefix) :].partition(delimiter or "\0")
        item = prefix + head + found
        if is_in_range and (not after or (item != after and (key < after if options["reverse"] else key > after))):
            items.add((item, bool(found)))
    return sorted(items, reverse=options["reverse"])[: options["limit"]]


@pytest.mark.extended
@pytest.mark.quick_on("nodes")
def test_listings_match_a_model(db: Client, short_ttl: float, monkeypatch: pytest.MonkeyPatch) -> None:
    source = random.Random(34)
    keys = sorted({random_text(source, 1, 5) for _ in range(300)} | {"a/", "a/a", "b/", "b/a"})
    source.shuffle(keys)
    live = set(keys[:120]) - {"b/"} | {"a/", "a/a", "b/a"}
    dead = [key for key in keys if key not in live and key != "b/"]
    db.batch([Put(key, key, ttl=short_ttl) for key in [*dead[::2], "b/"]])
    db.put("expires last", "", ttl=short_ttl)
    db.batch([Put(key, key) for key in [*live, *dead[1::2]]])
    db.batch([Delete(key) for key in dead[1::2]])
    wait_until(lambda: not db.exists("expires last"), "the keys expire")
    monkeypatch.setattr("kvstore.backends.file.listing.DELETED_ROWS_MAX", 1)
    monkeypatch.setattr("kvstore.backends.engines.reverse_scan.SCAN_KEYS_MIN", 4)
    assert [entry.key for entry in db.list(start="b/", end="b0", delimiter="/")] == ["b/"]  # The key "b/" has expired.
    for round_number in range(30):
        page_keys = source.choice([2, 7, 100])
        monkeypatch.setattr("kvstore.client.methods.listing.FIRST_PAGE_KEYS", 1)
        monkeypatch.setattr("kvstore.client.methods.listing.LIST_LIMIT_MAX", page_keys)
        monkeypatch.setattr("kvstore.backends.file.snapshots.ROWS_MAX", page_keys)
        prefix = random_text(source, 0, 1)
        options: dict[str, Any] = {
            name: source.choice([None, None, prefix + random_text(source, 1, 3), random_text(source, 1, 2)])
            for name in ("start", "end", "after")
        }
        options |= {"reverse": source.random() < 0.5, "delimiter": source.choice(DELIMITERS)}
        options |= {"limit": source.choice([None, 3 * page_keys]), "values": source.random() < 0.5}
        listed = list(db.list(prefix, **options))
        assert [(entry.key, entry.is_prefix) for entry in listed] == expected_items(live, prefix, options), options
        if round_number % 3 == 0:
            assert list(db.list(prefix, snapshot=True, **options)) == listed, options
        for entry in listed:
            if entry.is_prefix:
                assert entry == Entry(entry.key, "", 0, "", None, None, True)
            else:
                assert entry.text == (entry.key if options["values"] else None)
    assert (db.count(), db.delete_prefix("", all=True), db.count()) == (len(live), len(live), 0)


@pytest.mark.parametrize("options", [{"delimiter": ""}, {"start": "a\0"}, {"end": "x" * 1025}, {"delimiter": "\ud800"}])
def test_invalid_listing_option_is_rejected(db: Client, options: dict[str, Any]) -> None:
    with pytest.raises(kvstore.BadRequest) as error:
        next(db.list(**options))
    assert error.value.fields["parameter"] in options
