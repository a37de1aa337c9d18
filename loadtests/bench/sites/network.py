"""TCP proxies that delay the traffic between sites.

They run in a process of their own, so that the work of the measured clients does not add to the delay.
"""

import asyncio
import json
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial

from kvstore.loadtest.fresh_cluster import start_process
from kvstore.tools.local.cluster import HOST

CHUNK_BYTES = 1 << 16
CLOSE_AFTER_S = 0.001
"""A connection closes this long after its last data is due, because timers with equal times may run in any order."""


@contextmanager
def delaying_proxies(targets: Mapping[int, int], rtt_ms: float) -> Iterator[None]:
    """Forward each port in `targets` to the port that it maps to, and add half of `rtt_ms` in each direction."""
    process = start_process([sys.executable, "-m", __name__, str(rtt_ms / 2000), json.dumps([*targets.items()])])
    try:
        yield
    finally:
        process.kill()
        process.wait()


async def _forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, delay_s: float) -> None:
    def deliver(data: bytes) -> None:
        if not writer.is_closing():
            writer.write(data)

    loop = asyncio.get_running_loop()
    with suppress(OSError):
        while data := await reader.read(CHUNK_BYTES):
            loop.call_later(delay_s, deliver, data)
    loop.call_later(delay_s + CLOSE_AFTER_S, writer.close)


async def _serve(targets: Mapping[int, int], delay_s: float) -> None:
    async def relay(target: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            far_reader, far_writer = await asyncio.open_connection(HOST, target)
        except OSError:
            writer.close()
            return
        await asyncio.gather(_forward(reader, far_writer, delay_s), _forward(far_reader, writer, delay_s))

    def accept(target: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        relays.create_task(relay(target, reader, writer))

    async with asyncio.TaskGroup() as relays:
        for port, target in targets.items():
            await asyncio.start_server(partial(accept, target), HOST, port)
        await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(_serve(dict(json.loads(sys.argv[2])), float(sys.argv[1])))
