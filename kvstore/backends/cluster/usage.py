"""Requests one page of a cluster's usage."""

from __future__ import annotations

import msgspec

from kvstore.api.paths import USAGE
from kvstore.backends.cluster.encoding.responses import decode_response
from kvstore.backends.cluster.nodes import Nodes, Request
from kvstore.backends.cluster.older_nodes import OLDER_MEMBER, send_skipping_older_nodes
from kvstore.cluster.model.usage import UsagePage, UsageQuery
from kvstore.errors import KvstoreError, Unsupported


async def read_usage_page(nodes: Nodes, query: UsageQuery, timeout_s: float) -> UsagePage:
    parameters = {name: str(value) for name, value in msgspec.structs.asdict(query).items()}
    request = Request("GET", USAGE, parameters, is_open_ended=True, lasting_code=OLDER_MEMBER)
    try:
        response = await send_skipping_older_nodes(nodes, request, timeout_s)
    except KvstoreError as error:
        if error.status != 404:
            raise
        detail = "Not supported yet: the node runs an older release that cannot report its usage. Upgrade the nodes."
        raise Unsupported(detail, status=error.status, feature="usage") from error
    return decode_response(response, lambda found: msgspec.json.decode(found.body, type=UsagePage), is_read=True)
