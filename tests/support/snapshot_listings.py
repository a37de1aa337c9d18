"""Reads the pages of a snapshot listing from a node's components, as the HTTP handler does."""

from msgspec.structs import replace

from kvstore.cluster.coordination.reading.page_builder import range_of
from kvstore.cluster.model.listing_snapshot import ListingSnapshot
from kvstore.cluster.model.requests import ListOk, ListOutcome, ListRequest
from kvstore.cluster.node import ClusterNode
from kvstore.cluster.snapshots.errors import SnapshotError


async def snapshot_page(
    node: ClusterNode, request: ListRequest, previous: ListOk | None = None
) -> ListOutcome | SnapshotError:
    """Return the first page of a new snapshot listing, or the page after `previous`."""

    async def read_page(snapshot: ListingSnapshot, timeout_s: float) -> ListOutcome:
        after = previous.next_after if previous else None
        return await node.lister.page(replace(request, after=after, snapshot=snapshot, timeout_s=timeout_s))

    listings = node.snapshot_listings
    try:
        if previous is None:
            return await listings.first_page(request, [range_of(request)], read_page)
        return await listings.next_page(ListingSnapshot.from_id(previous.snapshot_id), request.timeout_s, read_page)
    except SnapshotError as error:
        return error
