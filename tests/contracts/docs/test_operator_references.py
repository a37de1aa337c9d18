"""The references for the command line, the node settings and the metrics show the current definitions."""

import runpy

import pytest

from tests.support.repository import ROOT


@pytest.fixture(scope="module")
def generator():
    return runpy.run_path(str(ROOT / "docs" / "generate_operator_references.py"))


@pytest.mark.parametrize("page", ["cli.md", "settings.md", "metrics.md"])
def test_page_matches_the_definitions(generator, page):
    text = (ROOT / "docs/reference" / page).read_text("utf-8")

    assert text == generator["render_page"](page), "regenerate it with `make reference`"


@pytest.mark.parametrize(
    ("help_text", "expected"),
    [
        ("Use --ttl or\n  KVSTORE_TTL.", "Use `--ttl` or `KVSTORE_TTL`."),
        ("Run `delete --prefix a*`.", "Run `delete --prefix a*`."),
        ("Match *.txt, <name> or _a_b.", r"Match \*.txt, \<name> or \_a_b."),
        ("See docs/design/protocol.md#anti-entropy.", "See [the manual](../design/protocol.md#anti-entropy)."),
    ],
)
def test_help_text_becomes_markdown(generator, help_text, expected):
    assert generator["markdown"](help_text) == expected
