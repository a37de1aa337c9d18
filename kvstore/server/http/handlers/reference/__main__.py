"""Writes the HTTP reference as Markdown to the file named on the command line. It needs no running node."""

import sys
from pathlib import Path

from kvstore.api.limits import VALUE_BYTES_MAX
from kvstore.server.http.handlers.reference.document import build_document
from kvstore.server.http.handlers.reference.rendering import markdown_page

if __name__ == "__main__":
    # The limits and the size of the cluster appear only in schemas, which the Markdown page does not show.
    document = build_document(VALUE_BYTES_MAX, n=3, partitions=64)
    Path(sys.argv[1]).write_bytes(markdown_page(document).encode())
