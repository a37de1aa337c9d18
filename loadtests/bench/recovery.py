"""Measures how a cluster recovers from an overload: falsely suspected members, and the time until puts are fast."""

import http.client
import json
import time
from contextlib import closing

from loadtests.bench.load_generator import Addresses

FAST_PUT_S = 0.1
"""A strong put counts as fast if it takes at most this long, which is about ten times its latency when idle."""
FAST_PUTS_NEEDED = 5
"""The cluster counts as recovered after this many consecutive fast puts."""
RECOVERY_TIMEOUT_S = 60.0


def count_suspected_members(addresses: Addresses) -> int:
    """Return the number of pairs of members in which the first does not consider the second alive."""
    members = [
        member for address in addresses for member in json.loads(_send(address, "GET", "/v1/cluster")[1])["members"]
    ]
    return sum(member["state"] not in ("self", "alive") for member in members)


def recovery_time_s(addresses: Addresses) -> float:
    """Send puts until several in a row are fast, and return the time until the first of those completed.

    Return infinity if the cluster does not recover within RECOVERY_TIMEOUT_S.
    """
    began_s = time.perf_counter()
    fast_puts = 0
    number = 0
    first_s = 0.0
    while fast_puts < FAST_PUTS_NEEDED:
        sent_s = time.perf_counter()
        if sent_s - began_s > RECOVERY_TIMEOUT_S:
            return float("inf")
        try:
            status, _ = _send(addresses[number % len(addresses)], "PUT", f"/v1/kv/after{number}")
        except OSError:
            status = 0
        now_s = time.perf_counter()
        number = number + 1
        fast_puts = fast_puts + 1 if status == 200 and now_s - sent_s <= FAST_PUT_S else 0
        if fast_puts == 1:
            first_s = now_s - began_s
    return first_s


def _send(address: tuple[str, int], method: str, path: str) -> tuple[int, bytes]:
    """Send one request on a new connection, and return the status and the body of the response."""
    with closing(http.client.HTTPConnection(*address, timeout=30)) as connection:
        connection.request(method, path, b"x" if method == "PUT" else None)
        response = connection.getresponse()
        return response.status, response.read()
