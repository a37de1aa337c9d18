"""The Python API reference and help() show the current docstrings."""

import inspect
import runpy

import pytest

import kvstore
from tests.support.repository import ROOT


def test_reference_page_matches_the_docstrings():
    generator = runpy.run_path(str(ROOT / "docs" / "generate_python_reference.py"))

    assert generator["PAGE"].read_text("utf-8") == generator["render_page"](), "regenerate it with `make reference`"


@pytest.mark.parametrize("name", ["Client", "Session", "Lock", "Election", "Observer", "Watch"])
def test_a_synchronous_class_has_the_docstrings_and_parameters_of_its_asynchronous_counterpart(name):
    sync_class = getattr(kvstore, name)
    async_class = getattr(kvstore, f"Async{name}")
    shared = [member for member in dir(sync_class) if member[0] != "_" and hasattr(async_class, member)]
    assert shared
    for member in shared:
        sync_member = getattr(sync_class, member)
        async_member = getattr(async_class, member)
        assert inspect.getdoc(sync_member) == inspect.getdoc(async_member), member
        if callable(sync_member):
            assert inspect.signature(sync_member).parameters == inspect.signature(async_member).parameters, member
