"""Invalid values in a mirror, defaults in the place of types, and results that cross namespaces."""

import copy
import pickle
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

import pytest

import kvstore
from kvstore import Client

pytestmark = pytest.mark.quick_on("file")


@dataclass(frozen=True)
class Flag:
    percent: int = 0


def test_setting_takes_its_type_from_default_or_argument(db: Client, key: str) -> None:
    cases = [
        ("true", (False,), True),
        ("True", (False,), False),
        ("1", (False,), False),
        ("true", (7,), 7),
        ("2", (0.5,), 2.0),
        ("2.5", (1,), 1),
        ("2.5", (1, float), 2.5),
        ("Sale", ("",), "Sale"),
        ('"Sale"', ("",), "Sale"),
        ("1.50", ("",), "1.50"),
        ("null", ("a",), "a"),
        (b"\xff", ("a",), "a"),
        ("dark", ("light", Literal["light", "dark"]), "dark"),
        ("[1]", (None,), [1]),
        ("False", (None,), None),
        ("[1]", (None, int), None),
        ("null", (5, int | None), None),
        ('{"percent": 5}', (Flag(),), Flag(5)),
        ("[" * 100_000, ([],), []),
    ]
    db.put_many({f"{key}{number}": case[0] for number, case in enumerate(cases)})
    with db.mirror(key) as mirror:
        for number, (_, arguments, expected) in enumerate(cases):
            assert repr(mirror.setting(f"{key}{number}", *arguments)) == repr(expected)
        for name in (key, f"{key}0"):
            for arguments in ((bool, False), (Path(),)):
                with pytest.raises(TypeError, match="Invalid type"):
                    mirror.setting(name, *arguments)


def test_invalid_version_is_logged_once_without_its_value(
    db: Client, key: str, caplog: pytest.LogCaptureFixture
) -> None:
    with db.mirror(key) as mirror:
        for count in (1, 2):
            mirror.sync(written := db.put_json(key, "hunter2"))
            for default in ("a", "b"):
                assert mirror.setting(key, default, Literal["a", "b"]) == default
                assert mirror.setting(key, 1) == 1
            warnings = [message for message in caplog.messages if message.startswith("Invalid setting")]
            assert len(warnings) == count
            assert written.version in warnings[-1]
    assert "hunter2" not in caplog.text


def test_last_valid_value_survives_a_reload(db: Client, key: str) -> None:
    db.put(key, "5")
    with db.mirror(key, max_bytes=2_000) as mirror:
        db.put(f"{key}large", bytes(2_000))
        with pytest.raises(kvstore.TooLarge):
            mirror.sync()
        db.put(key, "five")
        db.delete(f"{key}large")
        mirror.sync()
        assert mirror.setting(key, 0) == 5


def test_default_in_place_of_type_works_with_and_without_the_key(db: Client, key: str) -> None:
    with db.mirror(key) as mirror:
        for default, data in ((False, True), (None, 1), ({}, {"a": 1}), ("a", "b"), (0, 0.5), (Flag(), Flag(5))):
            mirror.sync(db.put_json(key, data))
            for reader in (db, db.session(), mirror):
                assert reader.get_json(f"{key}absent", default) is default
                assert reader.get_json(key, default) == data
                assert reader.get_json(f"{key}absent", Literal[1]) is None
        for result in (db.get(key), mirror[key], *db.list(key, values=True)):
            with pytest.raises(TypeError, match="Invalid type"):
                result.json(False)


def test_sync_accepts_a_write_from_any_namespace(db: Client, key: str) -> None:
    shop = db.namespace(key)
    clients = {f"{key}eu/banner": db, "eu/banner": shop, "banner": shop.namespace("eu/")}
    for name, client in clients.items():
        with client.mirror(key if client is db else "") as mirror:
            for other_name, writer in clients.items():
                for write in (
                    lambda writer, name: writer.put(name, "a", consistency="weak"),
                    lambda writer, name: writer.batch([kvstore.Put(name, "b")], consistency="weak")[0],
                ):
                    mirror.sync(written := write(writer, other_name))
                    assert mirror[name].version == written.version
                    assert client.get(name, at_least=written).version == written.version
                if writer in (db, client):
                    mirror.sync(pickle.loads(pickle.dumps(written)))
            mirror.sync(shop.namespace("us/").put("banner", "c", consistency="weak"))


def test_version_of_another_key_is_not_reported_as_lost(db: Client, key: str) -> None:
    first, second = (db.namespace(key + name) for name in "ab")
    own, other = first.put("banner", "a"), second.put("banner", "b")
    if own.version > other.version:  # The versions of different keys need not be in the order of their writes.
        first, other = second, own
    with pytest.raises(kvstore.BadRequest, match="Invalid at_least"):
        first.get("banner", at_least=other, timeout=3)


@pytest.mark.parametrize("atomic", [False, True])
def test_unread_valid_value_reaches_the_next_mirror(db: Client, key: str, atomic: bool, tmp_path: Path) -> None:
    with db.mirror(key, atomic=atomic, cache_file=tmp_path / "cache") as mirror:
        for value in ("1", "2", "three"):
            mirror.sync(db.put(key, value))
    db.put(key, "four")
    with db.mirror(key, atomic=atomic, cache_file=tmp_path / "cache") as mirror:
        mirror.sync()
        assert mirror.setting(key, 0) == mirror.snapshot().setting(key, 0) == 2


def test_copied_snapshot_has_the_same_settings(db: Client, key: str) -> None:
    with db.mirror(key) as mirror:
        empty = mirror.snapshot()
        for text in ("5", "five"):
            mirror.sync(db.put(key, text))
        for snapshot, expected in ((empty, 0), (mirror.snapshot(), 5)):
            for copied in (copy.deepcopy(snapshot), pickle.loads(pickle.dumps(snapshot))):
                assert copied == snapshot
                assert copied.setting(key, 0) == expected
