"""A TCP relay that shows a test each request from a gateway to a node before it forwards the request."""

from __future__ import annotations

import socket
import socketserver
import threading
from contextlib import contextmanager, suppress


@contextmanager
def relay_that_loses_responses(node: str, should_lose):
    """Relay connections to a node, and close one instead of responding if `should_lose(request)` is true."""

    class Handler(socketserver.BaseRequestHandler):
        def handle(self):
            host, port = node.split(":")
            is_lost = threading.Event()
            with socket.create_connection((host, int(port))) as upstream, suppress(OSError):
                threading.Thread(target=self.forward_requests, args=(upstream, is_lost), daemon=True).start()
                while (data := upstream.recv(1 << 16)) and not is_lost.is_set():
                    self.request.sendall(data)
                self.request.shutdown(socket.SHUT_RDWR)

        def forward_requests(self, upstream, is_lost):
            with suppress(OSError):
                while data := self.request.recv(1 << 16):
                    if should_lose(data):
                        is_lost.set()
                    upstream.sendall(data)
                upstream.shutdown(socket.SHUT_RDWR)

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_address[1]}"
        finally:
            server.shutdown()
