"""The console at /ui: the files of the folder ui/, as they are. They hold no data, so anybody may have them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from importlib import resources
from pathlib import PurePath

from kvstore.api.paths import CONSOLE
from kvstore.server.http.pipeline.context import RequestContext
from kvstore.server.http.responses.response import NOSNIFF, Response

MEDIA_TYPES = {".html": "text/html", ".css": "text/css", ".js": "text/javascript", ".svg": "image/svg+xml"}
CONTENT_SECURITY_POLICY = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; "
    "form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'"
)
"""Nothing from elsewhere, nothing inline, and no string ever becomes markup."""


def pages() -> dict[str, Callable[[RequestContext], Awaitable[Response]]]:
    """What serves each of its paths. The files are read now, so that an upgrade on disk does not mix two versions."""
    files = {
        f"{CONSOLE}/{file.name}": partial(_serve, media_type, file.read_bytes())
        for file in resources.files(__package__).joinpath("ui").iterdir()
        if (media_type := MEDIA_TYPES.get(PurePath(file.name).suffix))
    }
    index = files[f"{CONSOLE}/index.html"]
    return {CONSOLE: index, f"{CONSOLE}/": index, **files}


async def _serve(media_type: str, content: bytes, context: RequestContext) -> Response:
    headers = f"Content-Type: {media_type}; charset=utf-8\r\nContent-Security-Policy: {CONTENT_SECURITY_POLICY}\r\n"
    return Response(200, f"{headers}{NOSNIFF}Cache-Control: no-store\r\n", content)
