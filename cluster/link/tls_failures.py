"""Why TLS failed: OpenSSL's codes as a label for metrics, and in words. "It" is the other side."""

from __future__ import annotations

import ssl
from typing import NamedTuple


class Failure(NamedTuple):
    """One reason."""

    label: str
    words: str


NO_TLS = Failure(
    "plaintext",
    "it speaks no TLS: applications need https://, nodes --peer-tls-ca; during a change to TLS see --allow-plaintext",
)
HTTP_ANSWERS = Failure("plaintext", "that is a port for applications; give the address that the node has as --peer")
BROKEN_OFF = Failure("broken-off", "it did not finish the TLS handshake; perhaps it distrusts this node's certificate")
EXPIRED = Failure("expired", "its certificate has expired, or that of its authority; renew it")
UNKNOWN_AUTHORITY = Failure("unknown-authority", "its certificate is from an unknown authority, not trusted here")

_BY_VERIFY_CODE = {
    9: Failure("not-yet-valid", "its certificate is not yet valid; compare the clocks"),
    10: EXPIRED,
    26: Failure("wrong-usage", "its certificate is not made for this use; a node's needs serverAuth and clientAuth"),
} | dict.fromkeys((2, 7, 18, 19, 20, 21), UNKNOWN_AUTHORITY)
"""X509_V_ERR_* of openssl/x509_vfy.h."""
_BY_REASON = {
    "PEER_DID_NOT_RETURN_A_CERTIFICATE": Failure("no-certificate", "it has shown no certificate, and one is required"),
    "UNSUPPORTED_PROTOCOL": Failure("other", "it speaks a TLS that is older than 1.2"),
}
_BY_ALERT = {
    "CERTIFICATE_EXPIRED": "has expired; renew it",
    "UNKNOWN_CA": "is from an unknown authority; give it that authority's certificate",
    "DECRYPT_ERROR": "is from an unknown authority, which has the name of one that it trusts",
    "BAD_CERTIFICATE": "is bad: for the wrong name, not yet valid, or not trusted",
    "CERTIFICATE_UNKNOWN": "is not trusted",
    "UNSUPPORTED_CERTIFICATE": "is not made for this use",
}


def failure_of(error: ssl.SSLError) -> Failure:
    """What the error means."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return _BY_VERIFY_CODE.get(error.verify_code, Failure("other", f"its certificate: {error.verify_message}"))
    reason = error.reason or "UNKNOWN"
    if said := _BY_ALERT.get(reason.partition("_ALERT_")[2]):
        return Failure("refused", f"it says that this node's certificate {said}")
    return _BY_REASON.get(reason, Failure("other", f"TLS failed: {reason.lower().replace('_', ' ')}"))
