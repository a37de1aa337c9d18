"""The current build can be told from every release."""

from __future__ import annotations

import re
import tomllib

from packaging.version import Version

from tests.contracts.released.pins import PINNED, RELEASED_VERSIONS
from tests.support.repository import ROOT

VERSION = Version(tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]["version"])


def test_version_is_above_that_of_every_pinned_release():
    """pip does not install a wheel or a git URL whose version is already installed."""
    commits = {path.name.partition("-")[2].partition(".")[0] for path in PINNED.glob("*-*")}
    assert commits == RELEASED_VERSIONS.keys()
    assert max(map(Version, RELEASED_VERSIONS.values())) < VERSION


def test_changelog_has_a_dated_section_for_every_release():
    changelog = (ROOT / "CHANGELOG.md").read_text("utf-8")
    dated = re.findall(r"^## ([\d.]+)(?:, commit \w+)? \(\d{4}-\d\d-\d\d\)$", changelog, re.MULTILINE)
    current = [] if VERSION.is_prerelease else [str(VERSION)]
    assert dated == [*current, *reversed(RELEASED_VERSIONS.values())]
