"""Handles POST /v1/watch/compare, which tells a mirror how its copy differs from a strong listing."""

from kvstore.api.bodies.comparisons import BODY_BYTES_MAX, ChangedKey, CompareBody, Comparison, buckets_in, ranges_of
from kvstore.cluster.model.key_digests import BUCKETS, HASH_BITS, folded, pack, unpack
from kvstore.cluster.watching.events import WatchUnavailable
from kvstore.cluster.watching.prefix_cache import CacheDeclined, CacheLoading, CacheScope, PrefixCache, PrefixCaches
from kvstore.server.http.handlers.multi_key.listing import readable_ranges
from kvstore.server.http.handlers.streams.event_stream import unavailable
from kvstore.server.http.parsing.json_bodies import decode_json
from kvstore.server.http.pipeline.context import RequestContext
from kvstore.server.http.responses.response import Response, json_response
from kvstore.storage.ballot import version_text

PAGE_BYTES = 256 << 10
"""A response takes no further bucket once it is this large, because many mirrors ask at the same time."""
BYTES_PER_KEY = 60
"""The size of a changed key in JSON, apart from its name and its value."""


async def post_compare(context: RequestContext) -> Response:
    body = decode_json(await context.read_body(BODY_BYTES_MAX), CompareBody)
    service = context.service
    ranges = tuple(readable_ranges(context, b""))
    scope = CacheScope(context.params.prefix.encode(), ranges, service.view.restore_status.state)
    context.exclude_from_latency()
    try:
        return json_response(await compare(service.cluster.watches().caches, scope, body))
    except WatchUnavailable as error:
        raise unavailable(error) from None


async def compare(caches: PrefixCaches, scope: CacheScope, body: CompareBody) -> Comparison:
    try:
        cache = await caches.current(scope)
    except CacheLoading:
        return Comparison("loading")
    except CacheDeclined:
        return Comparison("declined")
    if body.digests:
        return _differing_ranges(cache, unpack(body.digests))
    return _differing_keys(cache, buckets_in(body.ranges), set(unpack(body.fingerprints)))


def _differing_ranges(cache: PrefixCache, theirs: tuple[int, ...]) -> Comparison:
    ours, width = folded(cache.digests, len(theirs)), BUCKETS // len(theirs)
    differing = (bucket for bucket in range(BUCKETS) if ours[bucket // width] != theirs[bucket // width])
    return Comparison("compared", ranges_of(differing))


def _differing_keys(cache: PrefixCache, buckets: list[int], unmatched: set[int]) -> Comparison:
    changed = []
    compared: set[int] = set()
    size = 0
    for bucket in buckets:
        compared.add(bucket)
        for key, cached in cache.buckets.get(bucket, {}).items():
            if cached.fingerprint in unmatched:
                unmatched.remove(cached.fingerprint)
            elif cached.value is not None:
                changed.append(ChangedKey(key.decode(), version_text(cached.version), cached.value))
                size += BYTES_PER_KEY + len(key) + len(cached.value)
        if size >= PAGE_BYTES:
            break
    outdated = sorted(fingerprint for fingerprint in unmatched if fingerprint >> HASH_BITS in compared)
    return Comparison("compared", ranges_of(buckets[len(compared) :]), changed, pack(outdated))
