"""Keeps the failure of one TLS connection from breaking the other connections of its thread.

OpenSSL has one error queue for each thread. When a write to an `ssl.SSLSocket` fails, Python leaves the system error in
that queue. Any TLS read in the thread that has to wait for data then raises this error, usually BrokenPipeError. See
https://github.com/python/cpython/issues/148594.
"""

import ssl
from contextlib import suppress
from typing import Any

from kvstore.process.interruptions import raise_if_interruption


def clear_error_queue() -> None:
    """Empty this thread's queue by starting a handshake, because Python does not expose ERR_clear_error()."""
    session = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).wrap_bio(ssl.MemoryBIO(), ssl.MemoryBIO(), server_side=True)
    with suppress(ssl.SSLWantReadError):
        session.do_handshake()


class IsolatedSSLObject(ssl.SSLObject):
    """A TLS session that ignores the errors that an application's other connections have left in the queue."""

    def read(self, len: int = 1024, buffer: Any = None) -> bytes:
        try:
            return super().read(len, buffer)
        except ssl.SSLError:
            raise
        except OSError as error:  # This session reads from memory, so the system error belongs to another one.
            raise_if_interruption(error)
        clear_error_queue()
        return super().read(len, buffer)
