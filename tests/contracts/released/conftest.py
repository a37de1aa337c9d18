from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

pytest.register_assert_rewrite("tests.contracts.released.contents", "tests.contracts.released.sample")

from tests.contracts.released.sample import Sample  # noqa: E402 - its assertions must be registered first


@pytest.fixture(autouse=True)
def working_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run the test in an empty directory, because the samples name their files by relative paths."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))


@pytest.fixture
def open_sample(working_directory: None, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[str], Sample]]:
    """Yield a function that unpacks the data of a release, and stop all nodes after the test."""
    with ExitStack() as cleanup:
        yield lambda commit: Sample(commit, cleanup, monkeypatch)
