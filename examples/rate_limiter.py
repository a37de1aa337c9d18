"""A rate limiter that several servers share. It is a counter with a maximum, which expires when its window ends."""

import os
import uuid
from concurrent.futures import ThreadPoolExecutor

import kvstore

ENDPOINTS = os.environ.get("KVSTORE_ENDPOINTS", "127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003")


def is_allowed(client, user, limit=20, window_s=60):
    """Count a request and return True if the user is within the limit. The first request starts the time window.

    If a response is lost, the client retries the increment, and the request is still counted only once.
    """
    try:
        client.incr(f"rate/{user}", max=limit, ttl=window_s)
    except kvstore.OutOfRange:
        return False
    return True


def main():
    user = uuid.uuid4()
    allowed = 0
    client = kvstore.connect(ENDPOINTS, timeout=30)
    with client, ThreadPoolExecutor(4) as servers:
        for burst in range(1, 6):
            allowed += sum(servers.map(lambda _: is_allowed(client, user), range(8)))
            print(f"{allowed} of {8 * burst} requests were allowed")


if __name__ == "__main__":
    main()
