"""What an overload leaves behind: members that are held for dead, and puts that are slow for a while."""

from __future__ import annotations

import http.client
import json
import time
from contextlib import closing

from loadtests.bench.load_generator import Addresses

QUICK_S = 0.1
"""A strong put that takes no longer is quick: some ten times what it takes at rest."""
QUICK_ONES = 5
"""So many quick ones in a row, and the cluster has recovered."""
RECOVERED_S_MAX = 60.0


def held_dead(addresses: Addresses) -> int:
    """How often one member holds another for dead."""
    members = [
        member for address in addresses for member in json.loads(_ask(address, "GET", "/v1/cluster")[1])["members"]
    ]
    return sum(member["state"] not in ("self", "alive") for member in members)


def quick_after_s(addresses: Addresses) -> float:
    """Puts one key after another until several in a row were quick; how long until the first of those was done."""
    began_s = time.perf_counter()
    quick = 0
    number = 0
    first_s = 0.0
    while quick < QUICK_ONES:
        sent_s = time.perf_counter()
        if sent_s - began_s > RECOVERED_S_MAX:
            return float("inf")
        try:
            status, _ = _ask(addresses[number % len(addresses)], "PUT", f"/v1/kv/after{number}")
        except OSError:
            status = 0
        now_s = time.perf_counter()
        number = number + 1
        quick = quick + 1 if status == 200 and now_s - sent_s <= QUICK_S else 0
        if quick == 1:
            first_s = now_s - began_s
    return first_s


def _ask(address: tuple[str, int], method: str, path: str) -> tuple[int, bytes]:
    """One request over a connection of its own: status and body."""
    with closing(http.client.HTTPConnection(*address, timeout=30)) as connection:
        connection.request(method, path, b"x" if method == "PUT" else None)
        answer = connection.getresponse()
        return answer.status, answer.read()
