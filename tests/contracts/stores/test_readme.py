"""The README's example runs on every store, with nothing changed but the address."""

import re

import pytest

from kvstore import Client
from tests.support.repository import ROOT

README = ROOT / "README.md"


@pytest.mark.quick_on("file")
def test_first_readme_example_runs(db: Client, address: str) -> None:
    example = re.findall(r"```python\n(.*?)```", README.read_text("utf-8"), re.DOTALL)[0]
    example, replaced = re.subn(r"connect\(.*?\)", "connect(address, timeout=30)", example)
    assert replaced == 1
    exec(example, {"address": address})
    assert [entry.text for entry in db.list("visits", values=True)] == ["1"]
