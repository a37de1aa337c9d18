"""Requests one page of a cluster's usage."""

import msgspec

from kvstore.api.paths import USAGE
from kvstore.backends.cluster.encoding.responses import decode_response
from kvstore.backends.cluster.nodes import Nodes, Request
from kvstore.cluster.model.usage import UsagePage, UsageQuery


async def read_usage_page(nodes: Nodes, query: UsageQuery, timeout_s: float) -> UsagePage:
    parameters = {name: str(value) for name, value in msgspec.structs.asdict(query).items()}
    response = await nodes.send(Request("GET", USAGE, parameters, is_open_ended=True), timeout_s)
    return decode_response(response, lambda found: msgspec.json.decode(found.body, type=UsagePage), is_read=True)
