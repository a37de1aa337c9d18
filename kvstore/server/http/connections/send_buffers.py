"""Limits the memory that unsent responses use when clients read slowly or not at all."""

import asyncio

UNREAD_BYTES_MAX = 128 * 1024 * 1024
"""The limit on unsent response bytes over all connections. It fits about a hundred values of the default maximum size.
"""


class SendBufferBudget:
    """Tracks the connections whose responses did not fit in the socket's buffer, and limits their total bytes.

    Such a response stays in the node's memory until the client reads it. A client that never reads is disconnected
    after a timeout, but many such clients could exhaust the memory sooner. So when the total exceeds the limit, the
    connection that has been blocked for longest is closed.
    """

    def __init__(self) -> None:
        self._bytes: dict[asyncio.WriteTransport, int] = {}
        """The unsent bytes of each connection whose client is not reading fast enough, in the order in which the
        clients fell behind.
        """
        self.bytes = 0
        """The total unsent response bytes of all connections whose clients are not reading fast enough."""
        self.disconnected = 0
        """The number of connections that were closed to stay within the memory limit for unsent responses."""

    def add(self, transport: asyncio.WriteTransport) -> None:
        """Count the unsent bytes of a connection whose client has fallen behind.

        If the total then exceeds the limit, close the connections whose clients have been behind for longest.
        """
        self.discard(transport)
        size = transport.get_write_buffer_size()
        self._bytes[transport] = size
        self.bytes += size
        while self.bytes > UNREAD_BYTES_MAX and len(self._bytes) > 1:
            oldest = next(iter(self._bytes))
            self.discard(oldest)
            self.disconnected += 1
            oldest.abort()

    def discard(self, transport: asyncio.WriteTransport) -> None:
        """Stop counting a connection's unsent bytes, because its client has caught up or has disconnected."""
        self.bytes -= self._bytes.pop(transport, 0)
