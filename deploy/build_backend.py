"""The build backend, which runs setuptools in a temporary copy of the source.

In a checkout, setuptools leaves build/lib and an egg-info directory, and adds their contents to the next build, which
may be of another release. pip imports this module before it checks the Python version, so it must also run on versions
that kvstore does not support.
"""

from __future__ import annotations

import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from setuptools import build_meta

BACKEND = "deploy/build_backend.py"
FILES = ("pyproject.toml", "README.md", "LICENSE", BACKEND)
PACKAGES = ("kvstore", "cli", "cluster", "storage", "loadtests/loadtest")

Settings = dict[str, Any]


def get_requires_for_build_sdist(config_settings: Settings | None = None) -> list[str]:
    with _copy_of_source():
        return build_meta.get_requires_for_build_sdist(config_settings)


def get_requires_for_build_wheel(config_settings: Settings | None = None) -> list[str]:
    with _copy_of_source():
        return build_meta.get_requires_for_build_wheel(config_settings)


def prepare_metadata_for_build_wheel(metadata_directory: str, config_settings: Settings | None = None) -> str:
    metadata_directory = os.path.abspath(metadata_directory)
    with _copy_of_source():
        return build_meta.prepare_metadata_for_build_wheel(metadata_directory, config_settings)


def build_sdist(sdist_directory: str, config_settings: Settings | None = None) -> str:
    sdist_directory = os.path.abspath(sdist_directory)
    with _copy_of_source():
        Path("MANIFEST.in").write_text(f"include {BACKEND}\n")
        return build_meta.build_sdist(sdist_directory, config_settings)


def build_wheel(
    wheel_directory: str, config_settings: Settings | None = None, metadata_directory: str | None = None
) -> str:
    wheel_directory = os.path.abspath(wheel_directory)
    metadata_directory = metadata_directory and os.path.abspath(metadata_directory)
    with _copy_of_source():
        return build_meta.build_wheel(wheel_directory, config_settings, metadata_directory)


get_requires_for_build_editable = get_requires_for_build_wheel
prepare_metadata_for_build_editable = prepare_metadata_for_build_wheel
# An editable wheel points at the checkout itself. For this hook, setuptools uses temporary directories of its own.
build_editable = build_meta.build_editable


@contextmanager
def _copy_of_source() -> Iterator[None]:
    """Make a temporary copy of the source the working directory."""
    source = Path.cwd()
    with tempfile.TemporaryDirectory(prefix="kvstore-build-") as directory:
        for file in _source_files():
            copy = Path(directory, file)
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(file, copy)
        os.chdir(directory)
        try:
            yield
        finally:
            os.chdir(source)


def _source_files() -> Iterator[Path]:
    yield from map(Path, FILES)
    for package in PACKAGES:
        for parent, _, names in os.walk(package):  # This does not follow the symbolic links in kvstore/.
            paths = (Path(parent, name) for name in names if not name.endswith(".pyc"))
            yield from (path for path in paths if path.is_file())  # An editor's lock file can be a broken link.
