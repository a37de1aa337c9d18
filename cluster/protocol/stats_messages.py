"""What a member tells of its last seconds: kvstore/server/stats/. Figures go by name, on the wire as in `GET
/v1/stats`."""

from __future__ import annotations

from typing import ClassVar

import msgspec

from kvstore.cluster.model.stats import StatsSample


class StatsReply(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=85):
    """The figures of the member that was asked."""

    sample: StatsSample


class StatsRequest(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=85):
    """Tell how you have been doing."""

    reply_type: ClassVar[type] = StatsReply
