"""Unpacks the archives of sample data in the tests."""

import tarfile
from pathlib import Path


def extract(archive: Path, directory: Path) -> None:
    with tarfile.open(archive) as files:
        files.extractall(directory)
