"""Tells an outage from a slow load, while a mirror that could start from its cache file waits for the store."""

from kvstore.backends.store import CallOptions, StoreOpener
from kvstore.errors import BadRequest, KvstoreError, NotAllowed
from kvstore.scheduling import timers

PROBE_PAUSE_S = 0.2
"""Most mirrors load sooner, and send no probe."""
PROBE_TIMEOUT_S = 1.5
"""This leaves time to get past one node that hangs, and still lets a mirror start within two seconds."""


def is_outage(error: Exception) -> bool:
    """Return False if the store has rejected the mirror, or the client has a bug."""
    if isinstance(error, BadRequest):
        return error.code == "status-404"  # A proxy without backends may send 404.
    return isinstance(error, KvstoreError) and not isinstance(error, NotAllowed)


async def wait_for_outage(open_store: StoreOpener, prefix: str) -> None:
    """Return once the store fails to answer a small strong read."""
    options = CallOptions("strong", timeout_s=PROBE_TIMEOUT_S, ignores_policy_r=True)
    while True:
        await timers.sleep(PROBE_PAUSE_S)
        try:
            async with timers.timeout(PROBE_TIMEOUT_S):
                await (await open_store()).page(prefix, None, 1, options)
        except Exception as error:  # The watch reports any other error.
            if isinstance(error, TimeoutError) or is_outage(error):
                return
