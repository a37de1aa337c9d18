"""The current build can be told from every release."""

import re
import tomllib

from packaging.version import Version

from kvstore.cluster.protocol.versions import PREVIOUS_PROTOCOL
from tests.contracts.released.pins import PINNED, RELEASED_VERSIONS
from tests.support.repository import ROOT

VERSION = Version(tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]["version"])
PREVIOUS_COMMIT, PREVIOUS_VERSION = list(RELEASED_VERSIONS.items())[-1]
DATE = r"\d{4}-\d\d-\d\d"


def test_version_is_above_that_of_every_pinned_release():
    """pip does not install a wheel or a git URL whose version is already installed."""
    commits = {path.name.partition("-")[2].partition(".")[0] for path in PINNED.glob("*-*")}
    assert commits == RELEASED_VERSIONS.keys()
    assert max(map(Version, RELEASED_VERSIONS.values())) < VERSION


def test_changelog_has_one_section_for_the_current_version_and_a_dated_one_for_the_previous_release():
    """A section above that of the current version would mean that two different builds report this version."""
    current, previous = re.findall(r"^## (.*)$", (ROOT / "CHANGELOG.md").read_text("utf-8"), re.MULTILINE)
    assert re.fullmatch(rf"{re.escape(VERSION.base_version)} \((unreleased|{DATE})\)", current)
    assert re.fullmatch(rf"{re.escape(PREVIOUS_VERSION)} \({DATE}\)", previous)


def test_upgrade_guide_leads_back_to_the_previous_release():
    guide = (ROOT / "docs/guides/upgrade.md").read_text("utf-8")
    assert f"`{PREVIOUS_COMMIT}` for {PREVIOUS_VERSION}" in guide
    assert f"pip install kvstore-{PREVIOUS_VERSION}-py3-none-any.whl" in guide


def test_upgrade_guide_leads_to_the_current_version():
    guide = (ROOT / "docs/guides/upgrade.md").read_text("utf-8")
    assert f"`kvstore --version` reports {VERSION.base_version}" in guide
    assert f"pip install kvstore-{VERSION.base_version}-py3-none-any.whl" in guide
    assert f"must print peer protocol {PREVIOUS_PROTOCOL} " in guide
