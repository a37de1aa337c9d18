"""Which earlier values a mirror keeps for setting()."""

import pickle
from itertools import count
from pathlib import Path
from typing import Annotated

import msgspec
import pytest

from kvstore import MirroredValue
from kvstore.client.mirrors.fallbacks import (
    BUDGET_BYTES_MIN,
    EARLIER_VALUES_MAX,
    INVALID,
    Fallbacks,
    decode_setting,
    earlier_values,
    restore_earlier_values,
)
from kvstore.client.mirrors.saved.cache_file import CacheFile, CacheLocation
from kvstore.client.mirrors.saved.state_log import Stamp
from kvstore.client.mirrors.state import MirrorSettings


class Keys(dict[str, MirroredValue]):
    def __init__(self) -> None:
        self._fallbacks = Fallbacks(BUDGET_BYTES_MIN)
        self._versions = count()

    def write(self, key: str, *values: object) -> MirroredValue:
        for value in values:
            new = MirroredValue(key, str(value).encode(), f"{next(self._versions):016x}")
            self._fallbacks.record([(key, self.get(key), new)])
            self[key] = new
        return self[key]


def test_unread_value_outlasts_many_of_other_types() -> None:
    invalid = [form % number for number in range(50) for form in ("bad%d", "%d", '{"a": "%d"}')]
    found = Keys().write("a", '{"a": 1}', '{"a": 2}', *invalid)
    assert decode_setting(found, dict[str, int]) == {"a": 2}
    assert len(earlier_values(found)) == EARLIER_VALUES_MAX
    assert b"bad" not in pickle.dumps(found)


def test_unread_value_outlasts_similar_ones_if_the_type_is_known() -> None:
    keys, percent = Keys(), Annotated[int, msgspec.Meta(le=100)]
    assert decode_setting(keys.write("a", 1), percent) == 1
    assert decode_setting(keys.write("a", 2, *range(200, 300)), percent) == 2


def test_large_values_stay_within_the_budget_and_do_not_evict_a_flag() -> None:
    keys = Keys()
    flag = keys.write("flag", "true", "True", "yes")
    for number in range(300):
        keys.write(str(number % 50), f"{number:x<50000}")
    assert sum(len(value) for found in keys.values() for _, value in earlier_values(found)) <= BUDGET_BYTES_MIN
    assert decode_setting(flag, bool) is True


def test_saved_values_replace_an_older_fallback() -> None:
    saved = Keys().write("a", 1, 2, "bad")
    found = MirroredValue(saved.key, saved.value, saved.version)
    for start, expected in ((2, INVALID), (1, 1), (0, 2), (1, 2)):
        restore_earlier_values(found, earlier_values(saved)[start:])
        assert decode_setting(found, int) == expected


@pytest.mark.parametrize("saves", [([1, 3], [1, 2, 3]), ([1, 2, 3], [1, 3]), ([1, 2], [1, 3])])
def test_worker_that_skipped_the_valid_value_does_not_erase_it(saves: tuple[list[int], ...], tmp_path: Path) -> None:
    def new_worker() -> CacheFile:
        location = CacheLocation(tmp_path / "cache", bytes(32))
        return CacheFile(location, MirrorSettings("", 1, BUDGET_BYTES_MIN, 1), {}, lambda: 0)

    values = {1: b"1", 2: b"2", 3: b"bad"}
    for *earlier, current in saves:
        found = MirroredValue("a", values[current], str(current))
        restore_earlier_values(found, [(str(version), values[version]) for version in reversed(earlier)])
        new_worker().save({"a": found}, ["a"], Stamp())
    assert decode_setting(new_worker().load()["a"], int) == 2
