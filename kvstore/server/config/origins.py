"""Parses the web origins of `--cors-origins`."""

import re

from yarl import URL

from kvstore.api.parsers.text_values import split_list

ANY_ORIGIN = "*"
_ORIGIN = re.compile(r"(https?)://(\[[0-9a-f:]+\]|[\w-]{1,63}(?:\.[\w-]{1,63})*)(?::([1-9][0-9]{0,4}))?/?")
_DEFAULT_PORTS = {"http": "80", "https": "443"}


def parse_origins(text: str) -> tuple[str, ...]:
    """Return each origin as a browser sends it: in lower case and ASCII, and without a default port."""
    return tuple(each if each == ANY_ORIGIN else _parse_origin(each) for each in split_list(text)) if text else ()


def _parse_origin(text: str) -> str:
    if (match := _ORIGIN.fullmatch(text.lower())) is None or int(match[3] or 0) > 65_535:
        raise ValueError(
            "the value must be * or origins such as https://app.example.org:8443, separated by commas, "
            "without paths and wildcards"
        )
    scheme, host, port = match.groups()
    if not host.isascii():
        # Python's own codec implements IDNA 2003, which maps some names to other domains than browsers do.
        host = URL.build(host=host).raw_host
    return f"{scheme}://{host}" + ("" if port in (None, _DEFAULT_PORTS[scheme]) else f":{port}")
