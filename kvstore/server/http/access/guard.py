"""Checks the HTTP version and the Host, Origin, Expect and Transfer-Encoding headers of every request.

A web page in a user's browser can reach a node on that user's machine or network. Two checks keep such pages out:

- The Host header must name this cluster. This defeats DNS rebinding, because a page that points its own DNS name at
  the node's address still sends its own name.
- If the request has an Origin header, which browsers add, the origin must be this node, an allowed host, or one
  of the CORS origins (cors.py). A page may write only if it can read the response, so a write must come from the
  request's own origin or from a CORS origin.
"""

import re
from collections.abc import Callable, Iterable

from aiohttp import HttpVersion10, HttpVersion11, hdrs
from aiohttp.web import BaseRequest
from yarl import URL

from kvstore.api.parsers.addresses import host_name, is_ip_address
from kvstore.server.http.access.cors import CorsPolicy
from kvstore.server.http.request_types import AnyRequest
from kvstore.server.http.responses.problems import Problem

CACHED_HOSTS_MAX = 1_024
"""How many valid Host headers are cached. Clients normally use only a few names for a cluster."""


class RequestGuard:
    """Rejects requests that are not addressed to this cluster, or that use unsupported HTTP features."""

    def __init__(
        self,
        own_hosts: Iterable[str],
        allowed_hosts: Iterable[str],
        *,
        member_hosts: Callable[[], Iterable[str]],
        scheme: str,
        cors: CorsPolicy | None = None,
    ) -> None:
        """Create the guard of a node.

        Args:
            own_hosts: The host names in this node's configuration.
            allowed_hosts: The hosts in `--allowed-hosts`. Pages that a proxy serves there may use the node.
            member_hosts: Returns the names and host names of the current cluster members.
            scheme: "http" or "https", whichever this node serves.
            cors: The policy for `--cors-origins`, or None if that setting is empty.
        """
        self.cors = cors
        self._allowed_hosts = frozenset(host.lower() for host in allowed_hosts)
        self._own_hosts = self._allowed_hosts | {host.lower() for host in own_hosts}
        self._member_hosts = member_hosts
        self._scheme = scheme
        self._valid_hosts: set[str] = set()

    def check(self, request: AnyRequest) -> None:
        """Check the request's HTTP version and its Host, Origin, Expect and Transfer-Encoding headers.

        Raises a Problem with the code `http-version`, `bad-request`, `expectation-failed` or `forbidden`.
        """
        if request.version not in (HttpVersion11, HttpVersion10):
            raise Problem("http-version", "Unsupported HTTP version. Send the request as HTTP/1.1.", close=True)
        headers = request.headers
        if hdrs.TRANSFER_ENCODING in headers:
            _check_transfer_encoding(request)
        if hdrs.EXPECT in headers:
            _check_expectation(request)
        host = headers.get(hdrs.HOST, "")
        if host not in self._valid_hosts and (host or request.version == HttpVersion11):  # HTTP/1.0 may omit Host.
            self._check_host(host)
        if hdrs.ORIGIN in headers:
            for origin in headers.getall(hdrs.ORIGIN):
                self._check_origin(origin, host, request)

    def _check_host(self, host: str) -> None:
        name = host_name(host)
        if name is None:
            raise Problem("bad-request", f"Invalid Host header: {host!a:.80} is not HOST or HOST:PORT.", close=True)
        if not self._is_known_host(name):
            raise Problem(
                "forbidden",
                f"Host not allowed: {name!a:.80} is not a known name of this node. Use the node's IP address, or the "
                "name or host name of a member, or add this name to the node's --allowed-hosts.",
            )
        if len(self._valid_hosts) >= CACHED_HOSTS_MAX:
            self._valid_hosts.clear()
        self._valid_hosts.add(host)

    def _is_known_host(self, name: str) -> bool:
        if name in self._own_hosts or name == "localhost" or name.endswith(".localhost"):
            return True
        wildcard = f"*.{name.partition('.')[2]}"  # The node's TLS certificate may list a wildcard name.
        return is_ip_address(name) or not {name, wildcard}.isdisjoint(self._member_hosts())

    def _check_origin(self, origin: str, host: str, request: AnyRequest) -> None:
        scheme, _, authority = origin.lower().partition("://")
        is_same_origin = scheme == self._scheme and authority == host.lower()
        is_allowed_host = scheme in ("http", "https") and host_name(authority) in self._allowed_hosts
        if (is_same_origin or is_allowed_host) and not _is_cross_origin_write(request, scheme, authority):
            return
        if self.cors is None or not self.cors.allows(origin):
            raise Problem(
                "forbidden",
                f"Origin not allowed: web pages from {origin!a:.80} may not use this node. Nothing was done. To allow "
                "them, add their origin to the node's --cors-origins. If a proxy serves both the page and the node, "
                "add its host to --allowed-hosts instead, and have it pass the Host header unchanged.",
            )
        # A browser adds a stored password even to requests that need no preflight, such as the POST of a form.
        if request.headers.get(hdrs.AUTHORIZATION, "").lower().startswith("basic"):
            raise Problem(
                "forbidden",
                "Stored credentials not allowed: a web page from another origin may not use Basic authentication. "
                "Nothing was done. Send `Authorization: Bearer TOKEN`.",
            )


def _is_cross_origin_write(request: AnyRequest, scheme: str, authority: str) -> bool:
    """Return True if the browser would report the write as failed, unless the response has CORS headers.

    `scheme` and `authority` are those of the page. Behind a proxy, the node does not know the scheme of the request.
    """
    headers = request.headers
    if request.method in (hdrs.METH_GET, hdrs.METH_HEAD):
        return False
    if (site := headers.get("Sec-Fetch-Site")) is not None:  # Browsers send it only over HTTPS and to localhost.
        return site in ("same-site", "cross-site")
    if headers.get("X-Requested-With") == "console":  # Across origins, this header would have needed a preflight.
        return False
    default_port = ":443" if scheme == "https" else ":80"
    return authority != headers.get(hdrs.HOST, "").lower().removesuffix(default_port)


def to_origin_form(request: BaseRequest, own_scheme: str) -> BaseRequest:
    """Rewrite a request whose target is an absolute URL so that the target is a path (RFC 9112, section 3.2).

    The host in the URL replaces the Host header. Raises Problem if the target is neither a path nor such a URL.
    """
    target = request.raw_path
    if target.startswith("/") or (target, request.method) == ("*", hdrs.METH_OPTIONS):
        return request
    scheme, _, rest = target.partition("://")
    if scheme.lower() not in ("http", own_scheme):
        detail = "Invalid request target: the request line must have a path, such as /v1/kv/name."
        raise Problem("bad-request", detail, close=True)
    host = re.split("[/?#]", rest, maxsplit=1)[0]
    path = rest[len(host) :]
    headers = request.headers.copy()
    headers[hdrs.HOST] = host
    return request.clone(rel_url=URL(path if path.startswith("/") else f"/{path}", encoded=True), headers=headers)


def _check_transfer_encoding(request: AnyRequest) -> None:
    """Raise an HTTP error unless the Transfer-Encoding is `chunked`, the only one that this server can decode."""
    coding = request.headers[hdrs.TRANSFER_ENCODING]
    if request.version == HttpVersion10:
        detail = "Invalid HTTP request: HTTP/1.0 does not support Transfer-Encoding. Nothing was done."
        raise Problem("bad-request", detail, close=True)
    if coding.strip(" \t,").lower() != "chunked":
        detail = f"Unsupported Transfer-Encoding {coding!a:.40}: only chunked is supported. Nothing was done."
        raise Problem("bad-request", detail, status=501, close=True)


def _check_expectation(request: AnyRequest) -> None:
    expectation = request.headers[hdrs.EXPECT]
    if request.version == HttpVersion11 and expectation.lower() != "100-continue":
        detail = f"Unsupported Expect header {expectation!a:.40}: only 100-continue is supported. Remove the header."
        raise Problem("expectation-failed", detail, close=True)
