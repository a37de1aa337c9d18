"""Checks the manual against the code: command names, limits, quoted messages, links and file paths."""

import importlib
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvstore.cli.main import COMMANDS
from tests.support.repository import ROOT

PAGES = sorted([*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), *ROOT.glob("*/DESIGN.md")])
DIRECTORIES = ("cli", "cluster", "deploy", "docs", "examples", "kvstore", "loadtests", "storage", "tests")
FILES = sorted(
    path
    for path in (*ROOT.glob("*"), *(path for name in DIRECTORIES for path in (ROOT / name).rglob("*")))
    if path.is_file() and "__pycache__" not in path.parts
)
SOURCE_SUFFIXES = {".py", ".js", ".toml", ".json", ".yml", ".html", ".sh", ".cfg", ".conf", ".service", ".timer"}
SOURCES = [
    path for path in FILES if path.suffix in SOURCE_SUFFIXES or path.name in ("Dockerfile", "Makefile", "install")
]
UNITS = {"KiB": 1 << 10, "MiB": 1 << 20, "GiB": 1 << 30}

COMMENT = re.compile(r'"{3}.*?"{3}|^ */\*.*?\*/|(?:^|(?<= ))(?:#|//) [^\n]*', re.MULTILINE | re.DOTALL)
"""Matches a triple-quoted string such as a docstring, or a comment in Python, JavaScript or a configuration file."""
PATH = re.compile(
    r"(?<![\w./*$~<>{}-])(?:\.\./)*[\w-]+(?:/[\w-]+)*(?:\.(?:py|md|js|yml|sh)\b|(?:/[\w-]+)+/?(?![\w./*-]))"
)
"""Matches a relative path that has the suffix of a source file, or that has no suffix and at least one slash."""
EXAMPLE_PATHS = {
    "examples/NAME.py",
    "kvstore-alerts.yml",
    "kvstore/deploy/systemd/install",
    "kvstore_mine.py",
    "matrix.md",
    "Node.js",
}
"""Placeholders, product names, and files that the reader creates from an example. They are not in the repository."""


def read_page(name: str) -> str:
    return (ROOT / "docs" / name).read_text("utf-8")


def table_rows(text: str) -> list[list[str]]:
    """Return the cells of every row of every table in a page."""
    lines = [line for line in text.splitlines() if line.startswith("| ")]
    return [[cell.strip() for cell in line.strip("|").split(" | ")] for line in lines]


def anchors(page: Path) -> set[str]:
    """Return the link anchors of a page's headings."""
    text = re.sub(r"^```.*?^```", "", page.read_text("utf-8"), flags=re.MULTILINE | re.DOTALL)
    headings = re.findall(r"^#+ (.*)$", text, re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


def parse_number(text: str) -> float:
    """Convert a table cell such as `1,000`, `4 MiB` or `0.1 s` to a count, to bytes or to seconds."""
    parts = re.fullmatch(r"([0-9.,]+) ?(\w*)", text)
    assert parts is not None, text
    return float(parts[1].replace(",", "")) * UNITS.get(parts[2], 1)


def python_source(*directories: str) -> str:
    """Return the Python code in the directories, with string literals that continue on the next line joined."""
    files = [file for name in directories for file in (ROOT / name).rglob("*.py")]
    return re.sub(r'"\n *f?"', "", "".join(file.read_text("utf-8") for file in files))


def named_paths() -> Iterator[tuple[Path, str]]:
    """Yield each repository path that a page, comment or docstring names, with the file that names it."""
    for file in (*PAGES, *SOURCES):
        text = file.read_text("utf-8")
        for path in PATH.findall(text if file in PAGES else "\n".join(COMMENT.findall(text))):
            if "." in path.rpartition("/")[2] or path.partition("/")[0] in DIRECTORIES:
                yield file, path


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_pages_name_only_existing_commands(page: Path) -> None:
    named = re.findall(r"(?:^ *\$ |`|; ?)kvstore ([a-z]+)", page.read_text("utf-8"), re.MULTILINE)

    assert set(named) <= set(COMMANDS)


def test_listed_limits_match_their_constants() -> None:
    rows = [cells for cells in table_rows(read_page("reference/limits.md")) if cells[0] != "Limit"]

    assert len(rows) > 10
    for _, value, constant in rows:
        name, path = re.findall(r"`(.*?)`", constant)
        module = path.removeprefix("kvstore/").removesuffix(".py").replace("/", ".")
        assert getattr(importlib.import_module(f"kvstore.{module}"), name) == parse_number(value), constant


def test_troubleshooting_guide_quotes_existing_messages() -> None:
    """The guide quotes one message per line in its `text` blocks, with `...` for the parts that vary."""
    blocks = re.findall(r"^```text\n(.*?)^```", read_page("guides/troubleshooting.md"), re.MULTILINE | re.DOTALL)
    fragments = [fragment.strip() for block in blocks for fragment in re.split(r"\n|\.\.\.", block)]
    source = python_source("cli", "cluster", "kvstore/api", "kvstore/server", "storage")

    assert len(blocks) > 10
    assert [fragment for fragment in fragments if fragment not in source] == []


def test_functions_in_the_architecture_tables_are_in_the_linked_files() -> None:
    page = ROOT / "docs/design/architecture.md"
    checked = 0
    for files, functions, *_ in (cells for cells in table_rows(page.read_text("utf-8")) if "](" in cells[0]):
        sources = "".join((page.parent / file).read_text("utf-8") for file in re.findall(r"\((.*?\.py)\)", files))
        for function in re.findall(r"`(\w+)`", functions) if sources else ():
            assert f"def {function}(" in sources, f"{function} in {files}"
            checked += 1
    assert checked > 10


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_links_point_to_existing_files_and_headings(page: Path) -> None:
    for target, anchor in re.findall(r"\]\((?!https?:)([^)#]*)(?:#([^)]*))?\)", page.read_text("utf-8")):
        file = (page.parent / target) if target else page
        assert file.exists(), f"{target} in {page.name}"
        assert not anchor or anchor in anchors(file), f"{target}#{anchor} in {page.name}"


def test_pages_and_headings_named_in_source_files_exist() -> None:
    named = 0
    for file in SOURCES:
        for name, anchor in re.findall(r"\b(docs/[\w/-]+\.md)(?:#([\w-]+))?", file.read_text("utf-8")):
            named += 1
            assert (ROOT / name).exists(), f"{name} in {file}"
            assert not anchor or anchor in anchors(ROOT / name), f"{name}#{anchor} in {file}"
    assert named > 5


def test_paths_named_in_pages_and_comments_exist() -> None:
    """A path may be relative to the file that names it, or may omit its leading directories."""
    known = set(EXAMPLE_PATHS)
    for file in FILES:
        parts = file.relative_to(ROOT).parts
        known.update("/".join(parts[start:end]) for end in range(len(parts) + 1) for start in range(end))
    named = list(named_paths())

    missing = [
        f"{file.relative_to(ROOT)}: {path}"
        for file, path in named
        if path.rstrip("/") not in known and not (file.parent / path).exists() and not (ROOT / path).exists()
    ]

    assert len(named) > 100
    assert not missing, "\n".join(missing)
