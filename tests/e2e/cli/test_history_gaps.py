"""The exit code of `kvstore history --prefix` says whether changes are missing."""

from pathlib import Path

import pytest

import kvstore
from tests.support.cli_runner import Cli


@pytest.mark.parametrize(("early_writes", "writes", "code"), [(0, 1, 0), (1, 1, 1), (0, 0, 1), (0, 5, 1)])
def test_time_before_the_first_policy_is_excused_only_for_a_new_prefix(
    tmp_path: Path, early_writes: int, writes: int, code: int
) -> None:
    with kvstore.open(tmp_path / "app.db") as store:
        for _ in range(early_writes):
            store.put("p/early", "x")
        store.set_policy("p/", keep_versions=3)
        for number in range(writes):
            store.put("p/late", str(number))
    assert Cli([f"file:{tmp_path}/app.db"])("history", "--prefix", "p/", "--since", "1h").code == code
