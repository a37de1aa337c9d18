"""Formats the HTTP reference as Markdown for docs/reference/http.md, and as HTML for the home page of a node."""

import re
from base64 import b64encode
from hashlib import sha256
from html import escape
from importlib import resources

from kvstore.server.http.handlers.reference.content import Block, Example, Heading, Table, reference_blocks
from kvstore.server.http.handlers.reference.document import JsonObject
from kvstore.server.member.cluster_view import ClusterView
from kvstore.server.metrics import VERSION

_CONSOLE_FILES = resources.files("kvstore.server.http.handlers").joinpath("ui")
_STYLE = _CONSOLE_FILES.joinpath("style.css").read_text("utf-8")
_TABS = "".join(
    f'<a href="ui#{page}">{title}</a>'
    for page, title in re.findall(
        r'<a href="#(\w+)">(.*?)</a>', _CONSOLE_FILES.joinpath("index.html").read_text("utf-8")
    )
    if page != "api"
)
"""The links to the console's pages. The home page takes the place of the console's own API page."""
_PAGE = resources.files(__package__).joinpath("page.html").read_text("utf-8")
"""The HTML template. Node and cluster names contain only a-z, 0-9, '.' and '-', so it inserts them unescaped."""
_GUIDE_LINK = (
    "If you are new to this API, start with [the HTTP guide](../guides/http.md), which shows how to "
    "[retry a request](../guides/http.md#retry-a-request) and [hold a lock](../guides/locks.md#hold-a-lock)."
)
"""Only the Markdown page links to the guide, because nodes do not serve the manual."""
CONTENT_SECURITY_POLICY = (
    f"default-src 'none'; style-src 'sha256-{b64encode(sha256(_STYLE.encode()).digest()).decode()}'; "
    "script-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
)
"""The Content-Security-Policy of the node's home page, which allows only its style sheet and the node's scripts."""


def markdown_page(document: JsonObject) -> str:
    blocks = list(reference_blocks(document))
    sections = [block for block in blocks if isinstance(block, Heading) and block.level == 2]
    contents = ", ".join(f"[{section.text}](#{_anchor(section.text)})" for section in sections)
    blocks.insert(blocks.index(sections[0]), f"Contents: {contents}.")
    blocks = [Heading(1, "HTTP reference"), _GUIDE_LINK, *blocks]
    return "\n\n".join(map(_markdown, blocks)) + "\n"


def html_page(document: JsonObject, view: ClusterView) -> str:
    """Return a node's home page, which shows the state of the node and its cluster above the HTTP reference."""
    reasons = escape("; ".join(view.not_ready_reasons()))
    members = [
        f"<tr><td>{_link(member.name, member.http)}<td>{member.state}<td>{escape(member.zone)}"
        for member in view.members
    ]
    return _PAGE.format(
        view=view,
        style=_STYLE,
        tabs=_TABS,
        tone="bad" if reasons else "good",
        state=f"not ready: {reasons}" if reasons else "ready",
        version=VERSION,
        count=len(view.members),
        zone="Zone" if any(member.zone for member in view.members) else "",
        members="".join(members),
        reference=html_reference(document),
    )


def html_reference(document: JsonObject) -> str:
    """Return the reference as HTML in which each topic is collapsed until the reader opens it."""
    parts = []
    end_of_topic = ""
    for block in reference_blocks(document):
        if isinstance(block, Heading) and block.level == 2:
            parts.append(f'{end_of_topic}<details class="card"><summary>{_html(block)}</summary>')
            end_of_topic = "</details>"
        else:
            parts.append(_html(block))
    return f'<div class="reference">{"".join(parts)}{end_of_topic}</div>'


def _markdown(block: Block) -> str:
    match block:
        case Heading(level, text):
            return f"{'#' * level} {text}"
        case Table(columns, rows):
            lines = [columns, ["---"] * len(columns), *rows]
            return "\n".join(f"| {' | '.join(cell.replace('|', chr(92) + '|') for cell in line)} |" for line in lines)
        case Example(command, status, response):
            return "\n".join(filter(None, ("```console", f"$ {command}    # {status}", response, "```")))
        case _:
            return block


def with_token_header(page: str) -> str:
    """Make the examples of an HTML page send the access token, which the command line takes from the same variable."""
    return page.replace("</b>curl ", '</b>curl -H "Authorization: Bearer $KVSTORE_TOKEN" ')


def _html(block: Block) -> str:
    match block:
        case Heading(level, text):
            return f'<h{level} id="{_anchor(text)}">{escape(text)}</h{level}>'
        case Table(columns, rows):
            titles = "".join(f"<th>{_inline_html(cell)}" for cell in columns)
            lines = "".join("<tr>" + "".join(f"<td>{_inline_html(cell)}" for cell in row) for row in rows)
            return f'<div class="table plain"><table><thead><tr>{titles}<tbody>{lines}</table></div>'
        case Example(command, status, response):
            output = f"\n<samp>{escape(response)}</samp>" if response else ""
            return f"<pre><b>{status}</b>{escape(command)}{output}</pre>"
        case _:
            return f"<p>{_inline_html(block)}</p>"


def _inline_html(text: str) -> str:
    """Escape text for HTML, and turn its backtick spans into code elements."""
    return re.sub(r"`([^`]+)`", r"<code>\1</code>", escape(text))


def _link(name: str, address: str | None) -> str:
    return f'<a href="//{escape(address)}/">{escape(name)}</a>' if address else escape(name)


def _anchor(heading: str) -> str:
    """Return the URL fragment for a heading. It is the one that code hosting sites generate for Markdown."""
    return re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")
