"""Tests which clients count as having stopped reading."""

import asyncio
import socket

from kvstore.api.connections.slow_readers import StalledReaderTimer

TIMEOUT_S = 0.3


async def test_slow_reader_stays_connected_until_it_stops_reading():
    """The client reads too little for the kernel to take any more bytes from the transport."""
    loop = asyncio.get_running_loop()
    with socket.create_server(("127.0.0.1", 0)) as listener, socket.socket() as client:
        client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        client.connect(listener.getsockname())
        client.setblocking(False)
        _, writer = await asyncio.open_connection(sock=listener.accept()[0])
        writer.write(bytes(16 << 20))
        StalledReaderTimer(writer.transport, TIMEOUT_S)
        end_s = loop.time() + 3 * TIMEOUT_S
        while loop.time() < end_s:
            assert await loop.sock_recv(client, 4096)
            await asyncio.sleep(0.01)  # This is the client's pace.
        assert not writer.is_closing()
        async with asyncio.timeout(10):
            await writer.wait_closed()
