"""Tests of how `kvstore vote` parses a proposal."""

import click
import pytest

from kvstore.cli.commands.vote import parse_proposal


@pytest.mark.parametrize(("text", "value"), [(None, None), ("null", None), ('{"a": [1]}', {"a": [1]}), ('"x"', "x")])
def test_proposal_is_parsed_as_json(text: str | None, value: object) -> None:
    assert parse_proposal(text) == value


@pytest.mark.parametrize("text", ["x", "", "{", "NaN", "[Infinity]", "'x'"])
def test_invalid_json_proposal_is_a_usage_error(text: str) -> None:
    with pytest.raises(click.UsageError, match="Invalid JSON"):
        parse_proposal(text)
