"""Asks an HTTP address which node runs there, before a forced recovery gives up a member."""

import ssl

from kvstore.api.headers.node_identity import IDENTIFY, Identity
from kvstore.api.paths import LIVE

PROBE_TIMEOUT_S = 8.0
"""How long a member has to respond. It covers a name lookup and the handshakes with a busy node on another continent,
and leaves a node enough of the 15 s of a membership request.
"""


async def probe_identity(url: str, tls: ssl.SSLContext | None = None) -> Identity | None:
    """Return the identity of the node at this base URL, or None if no node responds.

    Without `tls`, the certificate is not verified, because a member with an expired one is still running. The request
    carries no token, and a false response can only prevent a forced recovery.
    """
    import aiohttp  # noqa: PLC0415 - slow to import

    timeout = aiohttp.ClientTimeout(total=PROBE_TIMEOUT_S)
    try:
        async with (
            aiohttp.ClientSession(timeout=timeout, headers={IDENTIFY: "true"}) as session,
            session.get(url + LIVE, ssl=tls or False, allow_redirects=False) as response,
        ):
            return Identity.from_headers(response.headers)
    except aiohttp.ClientError, OSError, ValueError:  # An invalid host name raises ValueError.
        return None
