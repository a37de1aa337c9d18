"""Serves the static files of the web console at /ui. They contain no data, so they need no access token."""

from functools import partial
from importlib import resources
from pathlib import PurePath

from kvstore.api.paths import CONSOLE
from kvstore.server.http.pipeline.context import Handler, RequestContext
from kvstore.server.http.responses.response import NOSNIFF, Response

MEDIA_TYPES = {".html": "text/html", ".css": "text/css", ".js": "text/javascript", ".svg": "image/svg+xml"}
CONTENT_SECURITY_POLICY = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; "
    "form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'"
)
"""The web console's Content-Security-Policy. It forbids resources from other origins, inline scripts and styles, and
inserting strings as HTML.
"""


def pages() -> dict[str, Handler]:
    """Return a handler for each path of the web console.

    All files are read at start-up, so that upgrading the package on disk cannot mix the files of two releases.
    """
    directory = resources.files(__package__).joinpath("ui")
    files = {
        f"{CONSOLE}/{file.name}": partial(_serve, media_type, file.read_bytes())
        for file in directory.iterdir()
        if (media_type := MEDIA_TYPES.get(PurePath(file.name).suffix))
    }
    # Links are relative, so that the console works below a proxy's path. /ui is one level above /ui/.
    index_above = directory.joinpath("index.html").read_bytes().replace(b'="../', b'="')
    return {CONSOLE: partial(_serve, "text/html", index_above), f"{CONSOLE}/": files[f"{CONSOLE}/index.html"], **files}


async def _serve(media_type: str, content: bytes, context: RequestContext) -> Response:
    headers = f"Content-Type: {media_type}; charset=utf-8\r\nContent-Security-Policy: {CONTENT_SECURITY_POLICY}\r\n"
    return Response(200, f"{headers}{NOSNIFF}Cache-Control: no-store\r\n", content)
