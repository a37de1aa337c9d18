"""The pages say what the program does: settings, commands, metrics and limits are compared with the code."""

from __future__ import annotations

import importlib
import re
from pathlib import Path

import pytest

from kvstore.cli.common.errors import ExitCode
from kvstore.cli.main import COMMANDS
from kvstore.server.config.settings import SETTINGS, Setting
from tests.support.repository import ROOT

PAGES = sorted([*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), *ROOT.glob("*/DESIGN.md")])
OPERATIONS = (ROOT / "docs" / "operations.md").read_text("utf-8")
SOURCES = ("cli", "cluster", "deploy", "kvstore", "loadtests", "storage", "tests")
TEXTS = {".py", ".toml", ".json", ".yml", ".html"}
UNITS = {"KiB": 1 << 10, "MiB": 1 << 20}


def rows_of(page: str) -> list[list[str]]:
    """The cells of every row of every table."""
    lines = [line for line in page.splitlines() if line.startswith("| ")]
    return [[cell.strip() for cell in line.strip("|").split(" | ")] for line in lines]


def anchor_of(heading: str) -> str:
    return re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")


@pytest.mark.parametrize("setting", SETTINGS, ids=lambda setting: setting.name)
def test_every_setting_stands_in_the_table_as_it_is(setting: Setting) -> None:
    default = "must be given" if setting.default is None else f"`{setting.default}`" if setting.default else "none"
    flag = f"`{setting.flag} {setting.metavar}`" if setting.metavar else f"`{setting.flag}`"

    assert [flag, f"`{setting.variable}`", default, setting.help] in rows_of(OPERATIONS)


def test_the_table_has_no_setting_that_is_gone() -> None:
    told = set(re.findall(r"\| `(KVSTORE_\w+)` \|", OPERATIONS))

    assert told == {setting.variable for setting in SETTINGS}


@pytest.mark.parametrize("command", COMMANDS)
def test_every_command_is_named_to_newcomers(command: str) -> None:
    told = (ROOT / "README.md").read_text("utf-8") + OPERATIONS

    assert re.search(rf"kvstore {command}\b|`{command}`", told)


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_pages_name_no_command_that_is_not_there(page: Path) -> None:
    shown = re.findall(r"(?:^\$ |[`;] ?)kvstore ([a-z]+)", page.read_text("utf-8"), re.MULTILINE)

    assert set(shown) <= set(COMMANDS)


def test_every_exit_code_is_explained() -> None:
    told = {int(cells[0]) for cells in rows_of(OPERATIONS) if cells[0].isdigit()}

    assert told == set(map(int, ExitCode))


def test_every_metric_of_ours_is_explained() -> None:
    sources = [
        (ROOT / "kvstore" / name).read_text("utf-8") for name in ("node/measures.py", "metrics.py", "http/server.py")
    ]
    ours = set(re.findall(r'"(kvstore_\w+)"', "".join(sources)))
    told = {name.removesuffix("_total") for name in re.findall(r"`(kvstore_\w+)`", OPERATIONS)}

    assert told == ours


def test_limits_are_what_the_code_says() -> None:
    """Each row of the table of limits: the names in its first column have, in that module, the values in its second."""
    page = (ROOT / "docs/design/architecture.md").read_text("utf-8")
    checked = 0
    for names, values, where in (cells for cells in rows_of(page) if len(cells) == 3 and cells[2].endswith(".py")):
        module = importlib.import_module(where.removesuffix(".py").replace("/", "."))
        for name, value in zip(re.findall(r"`(\w+)`", names), values.split(";"), strict=False):
            assert getattr(module, name) == number_of(value), f"{name} in {where}"
            checked += 1
    assert checked > 10


def test_the_way_of_a_request_is_that_of_the_code() -> None:
    """Each function in the second column of a table is in one of the files that the first one links."""
    page = ROOT / "docs/design/architecture.md"
    checked = 0
    for files, functions, *_ in (cells for cells in rows_of(page.read_text("utf-8")) if "](" in cells[0]):
        sources = "".join((page.parent / file).read_text("utf-8") for file in re.findall(r"\((.*?\.py)\)", files))
        for function in re.findall(r"`(\w+)`", functions) if sources else ():
            assert f"def {function}(" in sources, f"{function} in {files}"
            checked += 1
    assert checked > 10


def number_of(text: str) -> float:
    """The number that a cell begins with, in bytes or seconds: `8,190`, `4 MiB`, `0.1 s`, `1,000 per key`."""
    parts = re.match(r" *([0-9.,]+) ?(\w*)", text)
    assert parts is not None, text
    return float(parts[1].replace(",", "")) * UNITS.get(parts[2], 1)


def headings_of(page: Path) -> set[str]:
    """What a link into the page may name. Blocks of code have none."""
    text = re.sub(r"^```.*?^```", "", page.read_text("utf-8"), flags=re.MULTILINE | re.DOTALL)
    return {anchor_of(heading) for heading in re.findall(r"^#+ (.*)$", text, re.MULTILINE)}


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_links_lead_somewhere(page: Path) -> None:
    for target, anchor in re.findall(r"\]\((?!https?:)([^)#]*)(?:#([^)]*))?\)", page.read_text("utf-8")):
        file = (page.parent / target) if target else page
        assert file.exists(), f"{target} in {page.name}"
        assert not anchor or anchor in headings_of(file), f"{target}#{anchor} in {page.name}"


def test_pages_that_code_and_messages_name_are_there() -> None:
    named = 0
    files = [path for folder in SOURCES for path in sorted((ROOT / folder).rglob("*")) if path.suffix in TEXTS]
    for file in [*files, *(ROOT / name for name in ("CHANGELOG.md", "Dockerfile", "Makefile", "docker-compose.yml"))]:
        for name, anchor in re.findall(r"\b(docs/[\w/-]+\.md)(?:#([\w-]+))?", file.read_text("utf-8")):
            named += 1
            assert (ROOT / name).exists(), f"{name} in {file}"
            assert not anchor or anchor in headings_of(ROOT / name), f"{name}#{anchor} in {file}"
    assert named > 5
