"""Tests of how commands open a store."""

import click
import pytest

from kvstore.cli.common.connect import with_store
from kvstore.cli.common.global_options import CliOptions


def test_invalid_endpoint_is_a_usage_error() -> None:
    async def never(_: object) -> None:
        raise AssertionError("the action must not run without a store")

    with pytest.raises(click.UsageError, match="--endpoints"):
        with_store(CliOptions(("ftp://x",), None), never)
