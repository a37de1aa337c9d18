"""An encoded session has as many encrypted key names as fit beside all its versions."""

from hashlib import sha256

import pytest

from kvstore.cluster.model.sessions import KEYS_MAX, NEW, SessionVersions

VERSION = 1 << 57
ENCRYPTION_KEY = bytes(range(32))


def opened(text: str = NEW, encryption_key: bytes = ENCRYPTION_KEY) -> SessionVersions:
    session = SessionVersions(text)
    session.use_encryption_key(encryption_key)
    return session


@pytest.mark.parametrize(("count", "has_all_names"), [(1, True), (15, True), (60, False), (KEYS_MAX, False)])
def test_newest_names_fit_beside_all_versions(count: int, has_all_names: bool) -> None:
    session, keys = opened(), [sha256(b"%d" % number).hexdigest().encode() for number in range(count)]
    for number, key in enumerate(keys):
        session.record(key, VERSION + number)
    decoded = opened(str(session))
    named = decoded.named_keys()
    assert len(str(session)) <= 2_400
    assert [*map(decoded.version_of, keys)] == [*range(VERSION, VERSION + count)]
    assert named == sorted(keys[count - len(named) :])
    assert (len(named) == count) is has_all_names
    assert decoded.unnamed(VERSION * 3 // 2) == ([*range(VERSION, VERSION + count - len(named))], [])


def test_waiting_change_without_a_name_is_told_from_a_version() -> None:
    session = opened()
    for number in range(KEYS_MAX // 2):
        session.reserve_change(b"%d" % number)
        session.record_change(b"%d" % number, VERSION + number, is_delivered=number > 0)
    assert opened(str(session)).unnamed(VERSION * 3 // 2) == ([], [VERSION])


def test_names_under_another_key_count_as_missing() -> None:
    session = opened()
    session.record(b"reset/SECRET", VERSION)
    other = opened(str(session), bytes(32))
    assert (other.named_keys(), other.unnamed(VERSION * 3 // 2)) == ([], ([VERSION], []))


def test_session_without_the_key_passes_the_names_on_and_adds_none() -> None:
    session = opened()
    session.record(b"first", VERSION)
    continued = SessionVersions(str(session))
    continued.record(b"second", VERSION + 1)
    decoded = opened(str(continued))
    assert (decoded.named_keys(), decoded.version_of(b"second")) == ([b"first"], VERSION + 1)
