"""Tests of the names that `import kvstore` exports, and that the import is cheap."""

import inspect
import re
import subprocess
import sys
from pathlib import Path

import pytest

import kvstore
from kvstore import errors, values


@pytest.mark.parametrize("name", kvstore.__all__)
def test_every_exported_name_can_be_imported(name: str) -> None:
    assert getattr(kvstore, name) is not None


def test_all_matches_the_lazy_imports_the_type_stub_and_the_public_classes() -> None:
    assert sorted(kvstore.__all__) == sorted(kvstore._MODULE_BY_NAME)
    assert set(kvstore.__all__) <= set(dir(kvstore))
    stub = Path(kvstore.__file__).with_suffix(".pyi").read_text()
    named_in_stub = re.findall(r"import (\w+) as \1$", stub, re.MULTILINE)
    assert sorted([*named_in_stub, *values.operations.__all__]) == kvstore.__all__
    for module in (errors, values):
        public = {
            name
            for name, kind in vars(module).items()
            if inspect.isclass(kind) and kind.__module__.startswith(module.__name__) and not name.startswith("_")
        }
        assert public - set(kvstore.__all__) <= {"ListPage", "LockLease", "Fencing"}, (
            "only classes that are internal to backends may be left out"
        )
    with pytest.raises(AttributeError, match="nonsense"):
        kvstore.nonsense  # noqa: B018


def test_import_does_not_load_slow_libraries() -> None:
    program = "import sys, kvstore; sys.exit(bool({'aiohttp', 'asyncio', 'msgspec', 'sqlite3'} & set(sys.modules)))"
    assert subprocess.run([sys.executable, "-c", program], check=False).returncode == 0
