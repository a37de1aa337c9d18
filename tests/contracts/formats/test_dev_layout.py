"""`kvstore dev` keeps the layout of its cluster in dev.json, which older and newer releases must be able to read."""

import json

import pytest

from kvstore.cli.commands.dev import resolve_layout, saved_form
from kvstore.tools.local.cluster import Layout

SAVED = {"nodes": 5, "base_port": 8001, "replicas": 3, "zones": ["a", "b"]}
LAYOUT = Layout(nodes=5, base_port=8001, replicas=3, zones=("a", "b"))


@pytest.mark.parametrize("saved", [SAVED, SAVED | {"guests": 0}], ids=["0.2", "0.1"])
def test_layout_saved_by_any_release_is_read(tmp_path, saved):
    (tmp_path / "dev.json").write_text(json.dumps(saved))

    assert resolve_layout(tmp_path, {}, False) == LAYOUT


def test_saved_layout_has_only_keys_that_every_release_knows():
    assert json.loads(json.dumps(saved_form(LAYOUT))) == SAVED
