"""What an overload leaves behind: members that are held for dead, and puts that are slow for a while."""

from __future__ import annotations

import http.client
import json
import time
from contextlib import closing

from loadtests.bench.load_generator import Addresses

FAST_PUT_S = 0.1
"""A strong put that takes no longer is quick: some ten times what it takes at rest."""
FAST_PUTS_NEEDED = 5
"""So many quick ones in a row, and the cluster has recovered."""
RECOVERY_TIMEOUT_S = 60.0


def count_suspected_members(addresses: Addresses) -> int:
    """How often one member holds another for dead."""
    members = [
        member for address in addresses for member in json.loads(_send(address, "GET", "/v1/cluster")[1])["members"]
    ]
    return sum(member["state"] not in ("self", "alive") for member in members)


def recovery_time_s(addresses: Addresses) -> float:
    """Puts one key after another until several in a row were quick; how long until the first of those was done."""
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
    """One request over a connection of its own: status and body."""
    with closing(http.client.HTTPConnection(*address, timeout=30)) as connection:
        connection.request(method, path, b"x" if method == "PUT" else None)
        response = connection.getresponse()
        return response.status, response.read()
