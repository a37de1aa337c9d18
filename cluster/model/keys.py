"""The size limit of keys, and the keys that the cluster reserves for itself."""

from __future__ import annotations

from typing import Annotated

import msgspec

KEY_BYTES_MAX = 1_024
"""Applications and peers are held to it. A key stands in the request line, three characters a byte when escaped: two
of them fit aiohttp's 8,190."""
Key = Annotated[bytes, msgspec.Meta(min_length=1, max_length=KEY_BYTES_MAX)]

REGISTER_PREFIX = b"\0"
"""What the key of a register begins with, and no application's."""
TOKENS_KEY = REGISTER_PREFIX + b"tokens"
"""That of the register which every node with authentication reads all the time."""
