"""Why TLS failed: OpenSSL's codes as a label for metrics, and in words. "It" is the other side."""

from __future__ import annotations

import ssl
from typing import NamedTuple


class TlsFailure(NamedTuple):
    """One reason."""

    label: str
    message: str


NO_TLS = TlsFailure(
    "plaintext",
    "it speaks no TLS: applications need https://, nodes --peer-tls-ca; during a change to TLS see --allow-plaintext",
)
HTTP_PORT = TlsFailure("plaintext", "that is a port for applications; give the address that the node has as --peer")
HANDSHAKE_ABORTED = TlsFailure(
    "broken-off", "it did not finish the TLS handshake; perhaps it distrusts this node's certificate"
)
EXPIRED = TlsFailure("expired", "its certificate has expired, or that of its authority; renew it")
UNKNOWN_CA = TlsFailure("unknown-authority", "its certificate is from an unknown authority, not trusted here")

_BY_VERIFY_CODE = {
    9: TlsFailure("not-yet-valid", "its certificate is not yet valid; compare the clocks"),
    10: EXPIRED,
    26: TlsFailure("wrong-usage", "its certificate is not made for this use; a node's needs serverAuth and clientAuth"),
} | dict.fromkeys((2, 7, 18, 19, 20, 21), UNKNOWN_CA)
"""X509_V_ERR_* of openssl/x509_vfy.h."""
_BY_REASON = {
    "PEER_DID_NOT_RETURN_A_CERTIFICATE": TlsFailure(
        "no-certificate", "it has shown no certificate, and one is required"
    ),
    "UNSUPPORTED_PROTOCOL": TlsFailure("other", "it speaks a TLS that is older than 1.2"),
}
_BY_ALERT = {
    "CERTIFICATE_EXPIRED": "has expired; renew it",
    "UNKNOWN_CA": "is from an unknown authority; give it that authority's certificate",
    "DECRYPT_ERROR": "is from an unknown authority, which has the name of one that it trusts",
    "BAD_CERTIFICATE": "is bad: for the wrong name, not yet valid, or not trusted",
    "CERTIFICATE_UNKNOWN": "is not trusted",
    "UNSUPPORTED_CERTIFICATE": "is not made for this use",
}


def classify_error(error: ssl.SSLError) -> TlsFailure:
    """What the error means."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return _BY_VERIFY_CODE.get(error.verify_code, TlsFailure("other", f"its certificate: {error.verify_message}"))
    reason = error.reason or "UNKNOWN"
    if problem := _BY_ALERT.get(reason.partition("_ALERT_")[2]):
        return TlsFailure("refused", f"it says that this node's certificate {problem}")
    return _BY_REASON.get(reason, TlsFailure("other", f"TLS failed: {reason.lower().replace('_', ' ')}"))
