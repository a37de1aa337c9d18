"""Writes keys as JSON Lines.

Each line is an object with these fields, in this order:

    key             The key without the prefix of the export.
    value           The value, if it is valid UTF-8. Any other value is in `value_base64` instead.
    content_type    The content type, unless it is the default.
    expires_at      The expiry time in UTC, if the value has one.

The output is ASCII, with JSON escapes for all other characters, so no locale or shell can change it. Later releases
must be able to import it.
"""

import gzip
import json
from contextlib import nullcontext
from itertools import starmap
from typing import IO, TYPE_CHECKING

from kvstore.api.limits import DEFAULT_CONTENT_TYPE
from kvstore.api.paths import value_fields
from kvstore.tools.progress import Progress
from kvstore.tools.transfer.export_format import StoredValue
from kvstore.tools.transfer.export_source import open_source

if TYPE_CHECKING:
    from kvstore.client.async_client import AsyncClient

GZIP_LEVEL = 6
"""The default level of the gzip program. Python's default is several times slower, and saves little more."""


async def write_json_lines(
    file: IO[bytes], client: AsyncClient, progress: Progress, prefix: str, snapshot: bool, compress: bool
) -> int:
    """Write the keys that start with `prefix`, and return their number. Raises KvstoreError, ToolFailed or OSError."""
    count = 0
    with gzip.GzipFile("", "wb", GZIP_LEVEL, file) if compress else nullcontext(file) as out:
        async with open_source(client, progress, prefix, snapshot) as pages:
            async for page in pages(True):
                out.writelines(starmap(_line_for, page))
                out.flush()
                count += len(page)
                progress.show(f"export: {count:,} keys written", count, None)
            progress.show(f"export: {count:,} keys written", count, count)
    return count


def _line_for(key: str, stored: StoredValue) -> bytes:
    fields = {"key": key, **value_fields(stored.value)}
    if stored.content_type != DEFAULT_CONTENT_TYPE:
        fields["content_type"] = stored.content_type
    if stored.expires_at is not None:
        fields["expires_at"] = stored.expires_at.isoformat(timespec="milliseconds").replace("+00:00", "Z")
    return json.dumps(fields).encode() + b"\n"
