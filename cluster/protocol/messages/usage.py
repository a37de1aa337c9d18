"""The messages with which a node reads the sizes of a replica's rows."""

from typing import Annotated

from msgspec import Meta, Struct

from kvstore.storage.ranges import KeyRange
from kvstore.storage.row_sizes import SizeBlock


class RowSizesReply(Struct, frozen=True, array_like=True, gc=False, tag=95):
    block: SizeBlock


class ReadRowSizes(Struct, frozen=True, array_like=True, gc=False, tag=95):
    """Asks for the first rows of some ascending ranges. The bounds keep the query and the reply small."""

    ranges: Annotated[list[KeyRange], Meta(min_length=1, max_length=256)]
    limit: Annotated[int, Meta(ge=1, le=2_000)]
