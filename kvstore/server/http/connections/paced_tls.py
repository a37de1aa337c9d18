"""The TLS layer of the HTTP port, whose handshakes wait for their turn like requests (admission/intake.py)."""

import asyncio

from kvstore.cluster.link.handshake import misdirected_response
from kvstore.cluster.link.tls import RECORD_BYTES, TlsProvider, TlsServerLayer
from kvstore.server.http.admission.intake import HANDSHAKE_COST, Intake

# Released command-line clients choose their advice by looking for "TLS" or "HTTPS" in the detail of this response.
HTTPS_ONLY = misdirected_response("HTTPS required", "This port requires TLS. Use an https:// URL.")


class PacedTlsLayer(TlsServerLayer):
    """A handshake costs as much as a dozen requests, so a flood of new connections would delay all others."""

    def __init__(self, tls: TlsProvider, upper: asyncio.Protocol, intake: Intake) -> None:
        super().__init__(tls, upper, lambda _: HTTPS_ONLY)
        self._intake = intake
        self._hello = b""

    def data_received(self, data: bytes) -> None:
        if self._has_received:
            super().data_received(data)
            return
        is_waiting = bool(self._hello)
        self._hello += data
        if is_waiting and len(self._hello) <= RECORD_BYTES:
            return
        if self._intake.credit > 0 or len(self._hello) > RECORD_BYTES:
            self.take_turn(False)
        else:
            self._intake.wait((self.host, "handshake"), self)

    def take_turn(self, is_overdue: bool) -> None:
        """Start the handshake, even if it is overdue. A client that was turned away would only connect again."""
        hello, self._hello = self._hello, b""
        if hello and not self.is_closing():
            self._intake.credit -= HANDSHAKE_COST
            super().data_received(hello)

    def is_cheap_to_reject(self) -> bool:
        return not self._hello or self.is_closing()
