"""Turns a failed TLS handshake into an error message that says what is wrong and how to fix it."""

import ssl

from kvstore.api.failures.connection_problems import CERTIFICATE
from kvstore.backends.credentials import option_names
from kvstore.errors import NoNodeReachable

_SERVER_CERTIFICATE_ERRORS = {
    9: "the server's certificate is not valid yet; check the clocks of both machines",
    10: (
        "the server's certificate or its CA certificate has expired; renew it (kvstore certs), or correct this "
        "machine's clock"
    ),
    26: "the server's certificate or one of its CA certificates does not allow server authentication; reissue it",
    **dict.fromkeys(
        (62, 64),
        "the server's certificate is for another host name ({}); connect with a name that the certificate lists, or "
        "reissue the certificate with this name",
    ),
}
"""The messages for a server certificate that the client rejects, by OpenSSL's X509_V_ERR code.

The placeholder receives OpenSSL's own message.
"""
_NOT_TRUSTED = "the server's certificate is not trusted ({}); pass the certificate of its CA with " + option_names("ca")
_CLIENT_CERTIFICATE_ADVICE = (
    f"pass a certificate signed by the CA in the server's --tls-client-ca with {option_names('cert')}, and also pass "
    "its private key"
)
_CLIENT_CERTIFICATE_ERRORS = {
    "CERTIFICATE_REQUIRED": f"the server requires a client certificate; {_CLIENT_CERTIFICATE_ADVICE}",
    "CERTIFICATE_EXPIRED": "the client certificate has expired; renew it (kvstore certs --client NAME)",
    **dict.fromkeys(
        ("UNKNOWN_CA", "DECRYPT_ERROR"),
        f"the client certificate is signed by a CA that the server does not trust; {_CLIENT_CERTIFICATE_ADVICE}",
    ),
    **dict.fromkeys(
        ("BAD_CERTIFICATE", "UNSUPPORTED_CERTIFICATE", "CERTIFICATE_UNKNOWN", "CERTIFICATE_REVOKED"),
        "the server rejected the client certificate, because it or one of its CA certificates may not be valid yet "
        f"or may not allow client authentication; {_CLIENT_CERTIFICATE_ADVICE}",
    ),
    "HANDSHAKE_FAILURE": (
        f"the server rejected the TLS handshake, and may require a client certificate; {_CLIENT_CERTIFICATE_ADVICE}"
    ),
}
"""The messages for a client certificate that the server rejects, by the name of the TLS alert (RFC 8446, 6.2).

In TLS 1.3 the alert arrives after the client has sent its request, but the server has not read that request.
"""
NO_TLS = "the server does not use TLS; write http:// before its address to use plain text, or give it --tls-cert"


def certificate_failure(error: BaseException | None) -> str | None:
    """Return a message if a rejected certificate caused this error, and otherwise None.

    A rejected certificate ends the TLS handshake, so the server has not processed any request.
    """
    while error is not None and type(error) not in {ssl.SSLError, ssl.SSLCertVerificationError}:
        error = error.__cause__
    if isinstance(error, ssl.SSLCertVerificationError):
        return _SERVER_CERTIFICATE_ERRORS.get(error.verify_code, _NOT_TRUSTED).format(error.verify_message.rstrip("."))
    return _CLIENT_CERTIFICATE_ERRORS.get(str(getattr(error, "reason", "")).partition("_ALERT_")[2])


def handshake_failure(error: BaseException | None) -> str:
    """Return a message for any TLS error that occurred before a request was sent."""
    is_plain = getattr(error, "reason", "") in {"WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE"}
    return certificate_failure(error) or (NO_TLS if is_plain else f"the TLS handshake failed ({error})")


def certificate_error(reason: str) -> NoNodeReachable:
    """Return the error for a TLS handshake that failed because of a certificate. A retry would fail in the same way."""
    return NoNodeReachable(reason, is_lasting=True, connection_problem=CERTIFICATE)
