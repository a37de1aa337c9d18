"""Handles GET /v1/usage, which adds up what takes the space, one page at a time."""

import asyncio

import msgspec

from kvstore.api.rules.usage_scan import BLOCK_ROWS, UsageScan, UsageScope, names_under
from kvstore.cluster.coordination.reading.row_sizes import NoReplica
from kvstore.cluster.model.usage import NATIVE_LAYOUT, UsageQuery
from kvstore.server.auth.permissions import Permission, PermissionSet
from kvstore.server.http.pipeline.context import RequestContext
from kvstore.server.http.responses.problems import Problem
from kvstore.server.http.responses.response import Response, json_response
from kvstore.storage.ranges import KeyRange


async def show_usage(context: RequestContext) -> Response:
    service, params = context.service, context.params
    query = UsageQuery(params.prefix, params.depth, params.delimiter, params.cursor)
    scope = _permitted_scope(context.caller.permissions, params.prefix.encode())
    context.exclude_from_latency()  # A long page does not show that the node is overloaded.
    bulk = service.overload.bulk
    async with bulk.step(BLOCK_ROWS, params.timeout_s) as left_s:
        if (reader := service.cluster.row_size_reader(left_s)) is None:
            raise Problem("quorum-unavailable", "Not a cluster member: this node has no data to measure. Use a member.")
        scan = UsageScan(query, scope, NATIVE_LAYOUT, reader.read, service.view.cluster_time_ms())
        try:
            page = await scan.page(asyncio.get_running_loop().time, 0 if bulk.is_busy else left_s)
        except NoReplica as error:
            raise _unavailable(error) from None
        except TimeoutError:
            raise Problem("timeout", "Timeout: the usage was not measured in time. Use a longer timeout.") from None
    page.is_restricted = scope != UsageScope.of(params.prefix.encode())
    page.down = service.cluster.down_members()
    return json_response(msgspec.to_builtins(page))


def _permitted_scope(permissions: PermissionSet, prefix: bytes) -> UsageScope:
    def permitted(permission: Permission) -> list[KeyRange]:
        return [
            KeyRange(names.start, names.start + b"\0") if names.is_single else names_under(names.start)
            for names in permissions.permitted_ranges(permission, prefix)
        ]

    keys, locks = permitted(Permission.READ), permitted(Permission.LOCK)
    return UsageScope(keys, locks, votes=locks, has_internal=keys == [names_under(b"")])


def _unavailable(error: NoReplica) -> Problem:
    detail = (
        f"Usage unavailable: some keys are stored only on {', '.join(error.replicas)}, and none of these nodes was "
        "healthy and replied in time. Run `kvstore status`."
    )
    return Problem("quorum-unavailable", detail)
