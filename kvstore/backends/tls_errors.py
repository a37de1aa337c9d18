"""Why TLS with a node did not come about, in words that say what to do."""

from __future__ import annotations

import ssl

from kvstore.api.connection_problems import CERTIFICATE
from kvstore.backends.credentials import option_names
from kvstore.errors import NoNodeReachable

_SERVER_CERTIFICATE_ERRORS = {
    9: "its certificate is not valid yet: look at the clocks of both machines",
    10: "its certificate has expired, or that of its authority: renew it (kvstore certs), or set this machine's clock",
    **dict.fromkeys(
        (62, 64), "its certificate is for another name ({}): use a name that it has, or renew it with this one"
    ),
}
"""By OpenSSL's X509_V_ERR; {} are its own words."""
_NOT_TRUSTED = (
    "its certificate is not trusted, or of an unknown authority ({}): name the file of its authority with "
    + option_names("ca")
)
_CLIENT_CERTIFICATE_ADVICE = (
    f"give one of the authority in its --tls-client-ca with {option_names('cert')}, and its key likewise"
)
_CLIENT_CERTIFICATE_ERRORS = {
    "CERTIFICATE_REQUIRED": f"it requires a client certificate: {_CLIENT_CERTIFICATE_ADVICE}",
    "CERTIFICATE_EXPIRED": "it says that the client certificate has expired: renew it (kvstore certs --client NAME)",
    **dict.fromkeys(
        ("UNKNOWN_CA", "DECRYPT_ERROR"),
        f"it says that the client certificate is of an unknown authority: {_CLIENT_CERTIFICATE_ADVICE}",
    ),
    **dict.fromkeys(
        ("BAD_CERTIFICATE", "UNSUPPORTED_CERTIFICATE", "CERTIFICATE_UNKNOWN", "CERTIFICATE_REVOKED"),
        "it refuses the client certificate, which may be not valid yet, or not for clients: "
        f"{_CLIENT_CERTIFICATE_ADVICE}",
    ),
    "HANDSHAKE_FAILURE": (
        f"it refuses the TLS handshake, maybe for want of a client certificate: {_CLIENT_CERTIFICATE_ADVICE}"
    ),
}
"""By the alert that ends a handshake (RFC 8446, 6.2). In TLS 1.3 it comes after the request has left, unread."""
NO_TLS = "it does not speak TLS: write http:// in place of https://, or start the node with --tls-cert"


def certificate_failure(error: BaseException | None) -> str | None:
    """Of an error that a failed handshake has caused, so that nothing was applied. None of any other."""
    while error is not None and type(error) not in {ssl.SSLError, ssl.SSLCertVerificationError}:
        error = error.__cause__
    if isinstance(error, ssl.SSLCertVerificationError):
        return _SERVER_CERTIFICATE_ERRORS.get(error.verify_code, _NOT_TRUSTED).format(error.verify_message.rstrip("."))
    return _CLIENT_CERTIFICATE_ERRORS.get(str(getattr(error, "reason", "")).partition("_ALERT_")[2])


def handshake_failure(error: BaseException | None) -> str:
    """The same of any error of TLS that came before something was sent."""
    is_plain = getattr(error, "reason", "") in {"WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE"}
    return certificate_failure(error) or (NO_TLS if is_plain else f"the TLS handshake failed ({error})")


def certificate_error(reason: str) -> NoNodeReachable:
    """Return the error for a TLS handshake that failed because of a certificate. A retry would fail in the same way."""
    return NoNodeReachable(reason, is_lasting=True, connection_problem=CERTIFICATE)
