"""Tests of how key commands get a fencing token from `--fence` or the environment."""

import click
import pytest

from kvstore.cli.common.keys.options import parse_fence
from kvstore.values import Fence


@pytest.mark.parametrize(
    ("fence", "environment", "lock"),
    [
        ("report=7", {}, "report"),
        ("a=b/ü=7", {}, "a=b/ü"),
        ("report=7", {"KVSTORE_LOCK": "other"}, "report"),
        ("7", {"KVSTORE_LOCK": "nightly/backup"}, "nightly/backup"),
        ("7", {"KVSTORE_LOCK": "a=b"}, "a=b"),
        ("report=7", {"KVSTORE_FILE": "app.db"}, "report"),
    ],
)
def test_fence_without_a_lock_name_uses_the_lock_from_the_environment(
    fence: str, environment: dict[str, str], lock: str
) -> None:
    assert parse_fence(fence, environment) == Fence(lock, 7)


@pytest.mark.parametrize(
    ("fence", "environment"),
    [
        ("7", {}),
        ("7", {"KVSTORE_LOCK": ""}),
        ("seven", {"KVSTORE_LOCK": "report"}),
        ("-7", {"KVSTORE_LOCK": "report"}),
        ("٧", {"KVSTORE_LOCK": "report"}),
        ("", {"KVSTORE_LOCK": "report"}),
        ("=7", {"KVSTORE_LOCK": "report"}),
        ("report=", {}),
        ("7", {"KVSTORE_LOCK": "report", "KVSTORE_FILE": "app.db"}),
    ],
)
def test_invalid_fence_is_a_usage_error(fence: str, environment: dict[str, str]) -> None:
    with pytest.raises(click.UsageError):
        parse_fence(fence, environment)
