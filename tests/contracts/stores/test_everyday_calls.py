"""JSON values, durations, get_many(), put_many() and get_and_touch() behave alike on every store."""

import math
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from types import MappingProxyType
from unittest.mock import AsyncMock

import msgspec
import pytest

import kvstore
from kvstore import AsyncClient, Client, Put
from kvstore.api.limits import BATCH_BYTES_MAX
from kvstore.client.methods import batches


@dataclass
class User:
    name: str
    born: date
    score: float | None = None


class Point(msgspec.Struct):
    x: int


def test_json_is_stored_with_its_content_type_and_decoded_into_a_type(db: Client, key: str) -> None:
    assert db.get_json(key) is None
    for data in ({"é": [1, 2**70, None, 1.5, "\0"]}, Point(1), [User("Ada", date(1815, 12, 10))]):
        db.put_json(key, data)
        assert db.get_json(key, list[User] if type(data) is list else type(data)) == data
    found = db.get(key)
    assert found.content_type == "application/json"
    assert found.json() == db.get_json(key) == [{"name": "Ada", "born": "1815-12-10", "score": None}]
    assert [entry.json() for entry in db.list(key, values=True)] == [found.json()]

    db.put_json(key, 1, if_match=found, ttl=60)
    with pytest.raises(kvstore.VersionMismatch):
        db.put_json(key, 2, if_match=found)


def test_subclasses_of_the_types_of_json_are_stored(db: Client, key: str) -> None:
    text, whole, real = (type("Subclass", (base,), {}) for base in (str, int, float))
    db.put_json(key, [text("a"), whole(1), real(1.5), MappingProxyType({"b": None}), msgspec.Raw(b"[2]")])
    assert db.get_json(key) == ["a", 1, 1.5, {"b": None}, [2]]
    with pytest.raises(ValueError, match="not JSON compliant"):
        db.put_json(key, real("nan"))


def test_subclasses_of_dates_and_decimals_are_stored_like_their_bases(db: Client, key: str) -> None:
    arguments = {
        datetime: (2030, 1, 31, 12, 0, 0, 5, UTC),
        date: (2030, 1, 31),
        time: (12, 30),
        timedelta: (1, 2),
        Decimal: ("1.50",),
        bytes: (b"a",),
    }
    items = [type("Subclass", (base,), {})(*given) for base, given in arguments.items()]
    db.put_json(key, [*items, {items[1]: None}])
    expected = ["2030-01-31T12:00:00.000005Z", "2030-01-31", "12:30:00", "P1DT2S", "1.50", "YQ==", {"2030-01-31": None}]
    assert db.get_json(key) == expected


def test_data_that_is_not_json_is_rejected_in_both_directions(db: Client, key: str) -> None:
    with pytest.raises(TypeError, match="cannot be stored as JSON"):
        db.put_json(key, {"a": object()})
    with pytest.raises(ValueError, match="not JSON compliant"):
        db.put_json(key, User("Ada", date.min, math.nan))
    assert not db.exists(key)
    for stored, reason in ((b"", "Invalid JSON"), (b'"\xff', "Invalid"), (b'{"x": "1"}', r"\$\.x")):
        db.put(key, stored)
        with pytest.raises(ValueError, match=reason) as error:
            db.get_json(key, Point)
        assert key in str(error.value)
    with pytest.raises(ValueError, match="values=True"):
        next(db.list(key)).json()


@pytest.mark.quick_on("file")
def test_a_duration_is_seconds_a_timedelta_or_text(db: Client, key: str) -> None:
    for ttl in (3600, timedelta(hours=1), "60m", "3600", " 1h "):
        db.put(key + "put", "", ttl=ttl, timeout="30s")
        db.batch([Put(key + "batch", "", ttl=ttl)])
        assert [3000 < entry.expires_in <= 3601 for entry in db.list(key)] == [True, True]
    with db.lock(key, ttl="1m", wait=timedelta(seconds=30)):
        assert db.lock_info(key).ttl == 60
    with db.watch(key + "quiet") as watch:
        assert watch.next("1ms") is watch.next(timedelta(0)) is None
    for ttl in ("", "soon", "5 m", "-5", "nan", "1h30", timedelta(0), timedelta(days=-1)):
        with pytest.raises(kvstore.BadRequest):
            db.put(key, "", ttl=ttl)


@pytest.mark.quick_on("nodes")
def test_many_keys_are_written_and_read_in_several_batches(db: Client, key: str, monkeypatch) -> None:
    monkeypatch.setattr(batches, "KEYS_PER_BATCH", 4)
    monkeypatch.setattr(batches, "BYTES_PER_BATCH", 20)
    values = {f"{key}a/{number}": "v" * number for number in range(12, -1, -1)}
    db.put_many([(f"{key}a/3", "replaced"), *values.items()], ttl="1h", content_type="text/plain")
    # The generators use the client themselves.
    db.put_many((entry.key.replace("/a/", "/b/"), entry.value) for entry in db.list(key + "a/", values=True))
    assert len(db.get_many(entry.key for entry in db.list(key))) == 26

    found = db.get_many([key + "absent", *values, *values])
    assert [(name, value.text) for name, value in found.items()] == [*values.items()]
    assert all(value.expires_in and value.content_type == "text/plain" for value in found.values())
    assert db.get_many([]) == {}
    db.put_many({})


@pytest.mark.quick_on("nodes")
@pytest.mark.extended
async def test_get_many_returns_more_than_fits_into_one_response(client: AsyncClient, key: str) -> None:
    size = 1_000_000
    values = {f"{key}{number}": b"%c" % (65 + number) * size for number in range(BATCH_BYTES_MAX // size + 1)}
    await client.put_many(values)
    found = await client.get_many(values)
    await client.delete_prefix(key)
    assert [name for name, value in values.items() if found[name].value != value] == []


async def test_get_many_reads_fewer_keys_at_once_if_the_values_are_large(
    client: AsyncClient, key: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    values = {f"{key}{number}": bytes(10) for number in range(8)}
    await client.put_many(values)
    monkeypatch.setattr(batches, "KEYS_PER_FIRST_READ", 4)
    monkeypatch.setattr(batches, "BYTES_PER_BATCH", 20)
    monkeypatch.setattr(client, "batch", batch := AsyncMock(wraps=client.batch))
    assert [*await client.get_many(values)] == [*values]
    assert [len(call.args[0]) for call in batch.call_args_list] == [4, 2, 2]


@pytest.mark.quick_on("file")
def test_put_many_says_whether_it_wrote_anything(db: Client, key: str) -> None:
    for bad, error in (((key + "\0", ""), kvstore.BadRequest), ((key + "n", 1), TypeError), ("ab", TypeError)):
        with pytest.raises(error):
            db.put_many([(key, ""), bad])
    for bad in ({"key": key, "value": ""}, (key, "", ""), 1):
        with pytest.raises(TypeError, match="pairs of a key and a value"):
            db.put_many([bad])
    with pytest.raises(TypeError, match="not one key"):
        db.get_many(key)
    too_large = {key + "large": bytes(3 << 20)}
    with pytest.raises(kvstore.TooLarge):
        db.put_many(too_large)
    assert db.count(key) == 0

    with pytest.raises(kvstore.OutcomeUnknown, match="1 of 2 keys") as partial:
        db.put_many({key: "", **too_large})
    assert partial.value.fields["written"] == db.count(key) == 1
    assert isinstance(partial.value.__cause__, kvstore.TooLarge)


@pytest.mark.quick_on("etcd")
def test_get_and_touch_returns_the_value_with_its_new_expiry_and_version(db: Client, key: str) -> None:
    assert db.get_and_touch(key, 60) is None
    assert not db.exists(key)
    db.put_json(key, {"user": 7}, ttl=60)

    with ThreadPoolExecutor(4) as requests:
        assert [found.json() for found in requests.map(db.get_and_touch, [key] * 4, ["1h"] * 4)] == [{"user": 7}] * 4
    assert db.get(key).expires_in > 3000
    found = db.get_and_touch(key, "2h")
    assert (found.version, found.content_type) == (db.get(key).version, "application/json")
    assert found.expires_in > 7000
    assert db.get_and_touch(key, None).expires_in is db.get(key).expires_in is None


async def test_get_and_touch_extends_a_value_that_is_written_during_the_call(
    client: AsyncClient, key: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    touch = client.touch

    async def touch_and_overwrite(*arguments, **options) -> bool:
        is_touched = await touch(*arguments, **options)
        await client.put(key, "new")
        return is_touched

    await client.put(key, "old")
    monkeypatch.setattr(client, "touch", touch_and_overwrite)
    found = await client.get_and_touch(key, "1h")
    stored = await client.get(key)
    assert (found.text, found.version) == ("new", stored.version)
    assert stored.expires_in > 3000
