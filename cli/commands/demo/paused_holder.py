"""The demo's "process A", which acquires a lock, is paused, and then writes without checking whether its lease expired.

It is a separate program so that the operating system can really pause it. The demo starts it with `python -m` and the
arguments ENDPOINTS LOCK KEY TTL_S.
"""

import json
import os
import signal
import sys
from typing import Any

import kvstore
from kvstore.errors import KvstoreError
from kvstore.values import Fence


def main(endpoints: str, lock_name: str, key: str, ttl_s: str) -> None:
    """Acquire the lock, pause, and write the key. Print one JSON line for the fencing token and one for the write."""
    with kvstore.connect(endpoints.split(",")) as client:
        lock = client.lock(lock_name, ttl=float(ttl_s), wait=0, owner="process A")
        lock.acquire()
        fence = Fence(lock_name, lock.fence)
        _print_event("holds", fence=fence.fence)
        os.kill(os.getpid(), signal.SIGSTOP)  # Pause at the worst possible moment, until the demo sends SIGCONT.
        try:
            written = client.put(key, "written by A", fence=fence)
        except KvstoreError as error:
            _print_event(
                "wrote", status=error.status, code=error.code, outcome=error.outcome, fence=error.fields.get("fence")
            )
        else:
            _print_event("wrote", status=None, version=written.version)


def _print_event(event: str, **fields: Any) -> None:
    print(json.dumps({"event": event, **fields}), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
