"""`make docs` builds a site that can be searched without a network, and fails on a broken link."""

import importlib.util
import shutil
import subprocess
import sys

import pytest
from playwright.sync_api import expect

from tests.support.console import launch_browser
from tests.support.repository import ROOT
from tests.support.requirements import cannot_run

pytestmark = pytest.mark.extended

INDEX = "# Index\n\n| Topic | Pages |\n|---|---|\n| Guides | [Locks](locks.md) |\n"


def make_docs(checkout):
    if importlib.util.find_spec("sphinx") is None:
        cannot_run("`make docs` has not installed Sphinx")
    command = ["make", f"VENV={sys.prefix}", f"--assume-old={sys.prefix}/.documents", "docs"]
    return subprocess.run(command, cwd=checkout, capture_output=True, text=True, check=False)


def test_manual_is_searchable_from_its_files_alone(tmp_path):
    checkout = tmp_path / "checkout"
    ignored = shutil.ignore_patterns(".git", ".venv", ".compat", ".campaign", ".*_cache", "__pycache__", "build")
    shutil.copytree(ROOT, checkout, symlinks=True, ignore=ignored)
    built = make_docs(checkout)
    assert built.returncode == 0, built.stderr

    with launch_browser() as browser:
        page = browser.new_page()
        requested = []
        page.on("request", lambda request: requested.append(request.url))
        page.goto((checkout / "build/docs/index.html").as_uri())
        page.get_by_role("textbox", name="Search").fill("known problems")
        page.keyboard.press("Enter")
        page.locator("#search-results").get_by_role("link", name="Known problems", exact=True).first.click()

        expect(page.get_by_role("heading", level=1)).to_contain_text("Known problems")
        expect(page.locator(".sidebar-tree").get_by_role("link", name="Load tests")).to_be_attached()
    assert [url for url in requested if not url.startswith(("file:", "data:"))] == []


@pytest.mark.parametrize(
    ("page", "text", "named"),
    [
        ("locks.md", "[gone](gone.md)", "gone"),
        ("locks.md", "[gone](README.md#no-such-heading)", "no-such-heading"),
        ("locks.md", "[gone](#no-such-heading)", "no-such-heading"),
        ("locks.md", "[gone](../cli/gone.py)", "gone.py"),
        ("locks.md", "[gone](../no-such-directory)", "no-such-directory"),
        ("locks.md", "![gone](images/gone.png)", "gone.png"),
        ("unlisted.md", "The index lacks this page.", "unlisted.md"),
    ],
)
def test_broken_link_or_unlisted_page_fails_the_build(tmp_path, page, text, named):
    (tmp_path / "docs").mkdir()
    for name in ("Makefile", "pyproject.toml", "docs/conf.py", "docs/site.css"):
        shutil.copyfile(ROOT / name, tmp_path / name)
    (tmp_path / "README.md").write_text("# Overview\n")
    for name, content in ({"README.md": INDEX, "locks.md": "# Locks\n"} | {page: f"# Page\n\n{text}\n"}).items():
        (tmp_path / "docs" / name).write_text(content)

    built = make_docs(tmp_path)

    assert built.returncode != 0
    (warning,) = [line for line in built.stderr.splitlines() if "WARNING" in line]
    assert named in warning
