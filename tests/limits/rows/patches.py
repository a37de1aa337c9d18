"""JSON merge patches."""

import json

from tests.limits.servers import PATIENT, error_of, unique
from tests.limits.table import limit_row

PATCHES = "cluster/model/patches.py"
HEADERS = {"Content-Type": "application/merge-patch+json"}
FIELD_BYTES = len(b'"0000000":1,')
MARK_BYTES_MIN = 20
"""The mark of a field has at least its name of seven digits and a version."""


def fields(count):
    return b",".join(b'"%07d":1' % number for number in range(count))


def patch(servers, meter, body, key=None):
    return servers.node.measure(meter, "PATCH", f"/v1/kv/{key or unique()}?{PATIENT}", body, HEADERS)


def document(servers, meter, size):
    """A patch adds the last few bytes to a document with many small fields."""
    stored = b"{%b}" % fields(min(size, 1 << 20) // FIELD_BYTES - 2)
    servers.node.ok("PUT", f"/v1/kv/{(key := unique())}?{PATIENT}", stored)
    response = patch(servers, meter, b'{"x":"%b"}' % (b"x" * (size - len(stored) - len(b',"x":""'))), key)
    assert error_of(response) or response.json()["size"] == size
    return error_of(response)


def depth(servers, meter, levels):
    return error_of(patch(servers, meter, b'{"a":' * levels + b"1" + b"}" * levels))


def marks(servers, meter, size):
    """Beyond the limit, the document forgets marks, but keeps every field."""
    count = size // MARK_BYTES_MIN
    assert not error_of(patch(servers, meter, b"{%b}" % fields(count), key := unique()))
    assert len(json.loads(servers.node.ok("GET", f"/v1/kv/{key}").body)) == count


ROWS = [
    limit_row(f"{PATCHES}:DOCUMENT_BYTES_MAX", document, "1,?048,?576|1 MiB"),
    limit_row(f"{PATCHES}:DEPTH_MAX", depth, "nested more than 32 levels"),
    limit_row(f"{PATCHES}:MARKS_BYTES_MAX", marks, None),
]
