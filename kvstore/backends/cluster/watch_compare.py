"""Fetches the differences between a mirror's copy of a prefix and the cluster.

The first request finds the ranges of buckets whose digests differ. Further ones send the fingerprints in those ranges,
and get the keys that do not match. Each request stands alone, so a proxy may send it to any node.
"""

from bisect import bisect_left
from collections.abc import Awaitable, Callable
from functools import partial
from http import HTTPStatus
from itertools import compress
from math import inf
from urllib.parse import quote

import aiohttp
import msgspec

from kvstore.api.bodies.comparisons import FINGERPRINTS_MAX, CompareBody, Comparison, buckets_in, ranges_of
from kvstore.api.headers.rate_limits import is_rate_limited, retry_after_s
from kvstore.api.paths import WATCH_COMPARE
from kvstore.backends.cluster.encoding.requests import JSON
from kvstore.backends.cluster.encoding.responses import error_of_fields, problem_fields_of
from kvstore.backends.cluster.nodes import Nodes
from kvstore.backends.cluster.stream_opener import SILENCE_S, as_read_failure
from kvstore.backends.cluster.transport.messages import NodeResponse
from kvstore.backends.differences import Differences, KnownKeys, size_of
from kvstore.cluster.model.key_digests import BUCKETS, HASH_BITS, bucket_digests, folded, pack, unpack
from kvstore.errors import KvstoreError
from kvstore.scheduling import pauses, timers
from kvstore.values import Entry

KEYS_PER_DIGEST = 32
"""A digest covers at most this many keys on average, unless a bucket has more. One change costs their fingerprints."""
_OUTAGE_STATUSES = (HTTPStatus.BAD_GATEWAY, HTTPStatus.SERVICE_UNAVAILABLE, HTTPStatus.GATEWAY_TIMEOUT)

Send = Callable[[CompareBody], Awaitable[Comparison]]


async def find_differences(send: Send, prefix: str, known: KnownKeys) -> Differences | None:
    """Compare as backends/differences.py describes. `prefix` includes that of the namespace."""
    fingerprints = known.fingerprints()
    count = min(BUCKETS, 1 << (len(fingerprints) // KEYS_PER_DIGEST).bit_length())
    if (reply := await _ask(send, CompareBody(pack(folded(bucket_digests(fingerprints), count))))) is None:
        return None
    if not (buckets := buckets_in(reply.ranges)):
        return Differences([], [])
    differing = set(buckets)
    unsent = sorted([fingerprint for fingerprint in fingerprints if fingerprint >> HASH_BITS in differing])
    changed: list[Entry] = []
    outdated: set[int] = set()
    bytes_left = known.bytes_max
    step = len(buckets)
    while buckets and bytes_left >= 0:
        del unsent[: bisect_left(unsent, buckets[0] << HASH_BITS)]
        if len(unsent) > FINGERPRINTS_MAX:
            step = max(1, min(step, bisect_left(buckets, unsent[FINGERPRINTS_MAX] >> HASH_BITS)))
        asked = buckets[:step]
        sent = pack(unsent[: bisect_left(unsent, (asked[-1] + 1) << HASH_BITS)])
        if (reply := await _ask(send, CompareBody(ranges=ranges_of(asked), fingerprints=sent))) is None:
            return None
        entries = [
            Entry(known.prefix + each.key[len(prefix) :], each.version, len(each.value_base64), "", each.value_base64)
            for each in reply.changed
        ]
        changed += entries
        bytes_left -= size_of(entries)
        outdated.update(unpack(reply.outdated))
        answered = len(asked) - len(buckets_in(reply.ranges))
        del buckets[:answered]
        step = 2 * answered  # The fingerprints of buckets that do not fit in a response have to be sent again.
    replaced = {entry.key for entry in changed}
    outdated_keys = compress(known.values, map(outdated.__contains__, fingerprints))
    return Differences(changed, [key for key in outdated_keys if key not in replaced])


async def _ask(send: Send, body: CompareBody) -> Comparison | None:
    while (reply := await send(body)).state == "loading":
        pass  # The node has waited before it replied.
    return reply if reply.state == "compared" else None


async def send_comparison(nodes: Nodes, endpoint: str, prefix: str, body: CompareBody) -> Comparison:
    """Raise KvstoreError in an outage. Any other refusal, as by a proxy, declines the comparison."""
    target = f"{WATCH_COMPARE}?prefix={quote(prefix, safe='')}"
    post = partial(_post, nodes, endpoint, target, msgspec.json.encode(body))
    try:
        while (response := await pauses.repeat_if_paused(post)).status >= 400:
            error = error_of_fields(response.status, problem_fields_of(response), response.headers, True)
            if is_rate_limited(error):
                await timers.sleep(retry_after_s(error))
            elif response.status in _OUTAGE_STATUSES:
                raise error
            else:
                return Comparison("declined")
        return msgspec.json.decode(response.body, type=Comparison)
    except msgspec.DecodeError:
        return Comparison("declined")
    except KvstoreError:
        nodes.note_unavailable(endpoint)
        raise


async def _post(nodes: Nodes, endpoint: str, target: str, body: bytes) -> NodeResponse:
    """Send a request that may take any time, as long as its response keeps arriving."""
    timeout = aiohttp.ClientTimeout(connect=SILENCE_S, sock_read=SILENCE_S, ceil_threshold=inf)
    with as_read_failure():
        async with nodes.connections.request(endpoint, "POST", target, timeout, JSON, body, True) as response:
            return NodeResponse(response.status, response.headers, await response.read(), endpoint)
