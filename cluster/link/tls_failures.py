"""Translates OpenSSL errors into a label for metrics and a message for people."""

import ssl
from typing import NamedTuple


class TlsFailure(NamedTuple):
    """The cause of a failed TLS connection, as a metric label and as an error message."""

    label: str
    message: str


NO_TLS = TlsFailure(
    "plaintext",
    "TLS required: the other side does not use TLS. Clients need https://, and nodes need --peer-tls-ca. "
    "While a cluster is being switched to TLS, use --allow-plaintext",
)
HTTP_PORT = TlsFailure("plaintext", "Wrong port: this address is a node's HTTP port. Use the node's --peer address")
HANDSHAKE_ABORTED = TlsFailure("broken-off", "TLS handshake aborted: the connection closed with no reason given")
INCOMING_HANDSHAKE_ABORTED = TlsFailure(
    HANDSHAKE_ABORTED.label,
    f"{HANDSHAKE_ABORTED.message}. A health check or a client may have timed out. "
    "If the client reports a certificate error, it has rejected this node's certificate",
)
"""Without a TLS alert, a timeout and a rejected certificate look the same: either can close or reset the connection."""
EXPIRED = TlsFailure("expired", "Certificate expired: the other side's certificate, or that of its CA, must be renewed")
UNKNOWN_CA = TlsFailure(
    "unknown-authority", "Unknown CA: the other side's certificate was issued by a CA that this node does not trust"
)

_BY_VERIFY_CODE = {
    9: TlsFailure(
        "not-yet-valid",
        "Certificate not yet valid: the other side's certificate starts in the future. Compare the clocks",
    ),
    10: EXPIRED,
    26: TlsFailure(
        "wrong-usage",
        "Invalid key usage in the other side's certificate or its CA. A node needs serverAuth and clientAuth",
    ),
} | dict.fromkeys((2, 7, 18, 19, 20, 21), UNKNOWN_CA)
"""The failure for each certificate verification code (X509_V_ERR_* in openssl/x509_vfy.h)."""
_BY_REASON = {
    "PEER_DID_NOT_RETURN_A_CERTIFICATE": TlsFailure(
        "no-certificate", "Certificate required: the other side sent no certificate"
    ),
    "UNSUPPORTED_PROTOCOL": TlsFailure("other", "Unsupported TLS version: the other side's is older than 1.2"),
}
_BY_ALERT = {
    "CERTIFICATE_EXPIRED": "has expired. Renew it",
    "UNKNOWN_CA": "is from an unknown CA. Give the other side that CA's certificate",
    "DECRYPT_ERROR": "is from an unknown CA that has the same name as a trusted one",
    "BAD_CERTIFICATE": "has the wrong name, is not yet valid, or is not trusted",
    "CERTIFICATE_UNKNOWN": "is not trusted",
    "UNSUPPORTED_CERTIFICATE": "or that of its CA has the wrong key usage",
}


def classify_error(error: ssl.SSLError) -> TlsFailure:
    """Return the metric label and the error message for an OpenSSL error."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return _BY_VERIFY_CODE.get(
            error.verify_code, TlsFailure("other", f"Invalid certificate from the other side: {error.verify_message}")
        )
    reason = error.reason or "UNKNOWN"
    if problem := _BY_ALERT.get(reason.partition("_ALERT_")[2]):
        return TlsFailure(
            "refused", f"Certificate rejected: the other side says that this node's certificate {problem}"
        )
    return _BY_REASON.get(reason, TlsFailure("other", f"TLS failed: {reason.lower().replace('_', ' ')}"))
