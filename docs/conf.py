"""The Sphinx configuration of `make docs`, which builds the manual as a site that can be read without a network.

The pages are plain Markdown, written to be read in the repository. The site's source directory is therefore the whole
repository, and its navigation comes from the table in docs/README.md. A page that it does not list fails the build.
"""

import posixpath
import re
import shutil
import tomllib
from collections.abc import Iterator
from pathlib import Path

from docutils import nodes
from sphinx.addnodes import pending_xref
from sphinx.application import Sphinx

_INDEX = "docs/README"

project = "kvstore"
release = tomllib.loads((Path(__file__).parents[1] / "pyproject.toml").read_text("utf-8"))["project"]["version"]
extensions = ["myst_parser"]
root_doc = "README"
include_patterns = ["*.md", "docs/**.md", "*/DESIGN.md"]
exclude_patterns = [".*", "build", "kvstore/*/", "tests"]
myst_heading_anchors = 6  # These are the anchors that Git hosts give to headings.
smartquotes = False  # They would turn the dashes of an option into one long dash.
highlight_language = "text"
suppress_warnings = ["misc.highlighting_failure"]  # An example may abbreviate, and is then shown without colours.

html_theme = "furo"
html_title = f"kvstore {release}"
html_static_path = html_css_files = ["site.css"]
html_copy_source = False
html_use_index = False
html_show_copyright = False
html_show_sphinx = False


def setup(app: Sphinx) -> None:
    app.connect("source-read", _add_navigation)
    app.connect("doctree-read", _unlink_directories)
    app.connect("build-finished", _write_start_page)


def _add_navigation(app: Sphinx, page: str, source: list[str]) -> None:
    if page == root_doc:
        index = (app.srcdir / f"{_INDEX}.md").read_text("utf-8")
        source[0] += _toctree("", [_INDEX]) + "".join(_toctree(*topic) for topic in _topics(index))


def _topics(index: str) -> Iterator[tuple[str, list[str]]]:
    """Yield each row of the index's table with its pages."""
    for caption, text in re.findall(r"^\| (.*?) \|(.*\]\(.*)$", index, re.MULTILINE):
        yield caption, [posixpath.normpath(f"docs/{name}") for name in re.findall(r"\]\(([^)#]*)\.md\)", text)]


def _toctree(caption: str, pages: list[str]) -> str:
    return "\n".join(
        ["", "```{toctree}", ":hidden:", *([f":caption: {caption}"] if caption else []), *pages, "```", ""]
    )


def _unlink_directories(app: Sphinx, document: nodes.document) -> None:
    """Keep only the text of a link to a source directory. A linked source file becomes a download."""
    directory = Path(document["source"]).parent
    for link in list(document.findall(pending_xref)):
        if not link.get("reftargetid") and link["refdomain"] is None and (directory / link["reftarget"]).is_dir():
            link.replace_self(link.children)


def _write_start_page(app: Sphinx, error: Exception | None) -> None:
    if error is None:
        shutil.copyfile(app.outdir / f"{root_doc}.html", app.outdir / "index.html")
