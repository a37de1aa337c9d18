"""Module."""

from __future__ import annotations

import re
from base64 import b64encode
from collections.abc import Iterable
from hashlib import sha256
from html import escape
from importlib import resources

from kvstore.server.http.handlers.reference.content import Block, Example, Heading, Table

STYLE = resources.files(__package__).joinpath("page.css").read_text("utf-8")
PAGE = resources.files(__package__).joinpath("page.html").read_text("utf-8")
"""Names of nodes and clusters are of a-z, 0-9, '.' and '-', so they need no escape."""
POLICY = (
    f"default-src 'none'; style-src 'sha256-{b64encode(sha256(STYLE.encode()).digest()).decode()}'; "
    "base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
)
"""The Content-Security-Policy of the page: its own style, and nothing else."""


def markdown(blocks: Iterable[Block]) -> str:
    """The blocks as a page of the manual."""
    return "\n\n".join(map(_markdown, blocks)) + "\n"


def _markdown(block: Block) -> str:
    match block:
        case Heading(level, text):
            return f"{'#' * level} {text}"
        case Table(head, rows):
            lines = [head, ["---"] * len(head), *rows]
            return "\n".join(f"| {' | '.join(cell.replace('|', chr(92) + '|') for cell in line)} |" for line in lines)
        case Example(command, status, answer):
            return "\n".join(filter(None, ("```console", f"$ {command}    # {status}", answer, "```")))
        case _:
            return block


def _link(name: str, address: str | None) -> str:
    return f'<a href="//{escape(address)}/">{escape(name)}</a>' if address else escape(name)


def _html(block: Block) -> str:
    match block:
        case Heading(level, text):
            return f'<h{level} id="{anchor_of(text)}">{escape(text)}</h{level}>'
        case Table(head, rows):
            titles = "".join(f"<th>{_inline(cell)}" for cell in head)
            lines = "".join("<tr>" + "".join(f"<td>{_inline(cell)}" for cell in row) for row in rows)
            return f"<table><tr>{titles}{lines}</table>"
        case Example(command, status, answer):
            told = f"\n<samp>{escape(answer)}</samp>" if answer else ""
            return f"<pre><b>{status}</b>{escape(command)}{told}</pre>"
        case _:
            return f"<p>{_inline(block)}</p>"


def _inline(text: str) -> str:
    return re.sub(r"`([^`]+)`", r"<code>\1</code>", escape(text))


def anchor_of(heading: str) -> str:
    """Where a link finds the heading; the same as on code forges."""
    return re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")
