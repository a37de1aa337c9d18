"""Names one of the addresses of a host name, so that the client can treat each address as a node of its own.

Such an endpoint is the URL with the socket address as its fragment: `http://store.example:7001#192.0.2.1:7001`. The
connection goes to the address, and the Host header and the certificate check use the name. Users see only the URL.
"""

from collections import defaultdict
from collections.abc import Mapping
from typing import Any

from kvstore.api.parsers.addresses import HostPort


def at_address(url: str, address: Any) -> str:
    """Return the endpoint for one socket address of a URL's host name."""
    return f"{url}#{HostPort(host_of(address), address[1])}"


def host_of(address: Any) -> str:
    """Return the IP address in a socket address, with the zone of a link-local IPv6 address."""
    has_zone = len(address) == 4 and address[3] and "%" not in address[0]
    return f"{address[0]}%{address[3]}" if has_zone else address[0]


def url_of(endpoint: str) -> str:
    return endpoint.partition("#")[0]


def address_of(endpoint: str) -> str:
    """Return the IP:PORT to which the endpoint is tied, or an empty string if it is a plain URL."""
    return endpoint.partition("#")[2]


def reasons_by_url(reasons: Mapping[str, object]) -> dict[str, str]:
    """Combine the failures of endpoints into one text for each URL, with the addresses if the failures differ."""
    by_url: defaultdict[str, dict[str, str]] = defaultdict(dict)
    for endpoint, reason in reasons.items():
        by_url[url_of(endpoint)][address_of(endpoint)] = str(reason)
    return {
        url: next(iter(texts.values()))
        if len(set(texts.values())) == 1
        else ", ".join(f"{text} at {address}" if address else text for address, text in texts.items())
        for url, texts in by_url.items()
    }
