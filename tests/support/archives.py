"""Unpacks the archives of sample data in the tests."""

import tarfile
from pathlib import Path


def extract(archive: Path, directory: Path) -> None:
    with tarfile.open(archive) as files:
        files.extraction_filter = getattr(tarfile, "data_filter", None)  # Python 3.11.2 has no data_filter.
        files.extractall(directory)
