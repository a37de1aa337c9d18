"""A rate limiter that several servers share. It is a counter with a maximum, which expires when its window ends."""

import uuid
from concurrent.futures import ThreadPoolExecutor

import kvstore


def is_allowed(client: kvstore.Client, user: str, limit: int = 20, window_s: float = 60) -> bool:
    """Count a request and return True if the user is within the limit. The first request starts the time window.

    If a response is lost, the client retries the increment, and the request is still counted only once.
    """
    try:
        client.incr(f"rate/{user}", max=limit, ttl=window_s)
    except kvstore.OutOfRange:
        return False
    return True


def main() -> None:
    user = str(uuid.uuid4())
    allowed = 0
    client = kvstore.connect(timeout=30)
    with client, ThreadPoolExecutor(4) as servers:
        for burst in range(1, 6):
            allowed += sum(servers.map(lambda _: is_allowed(client, user), range(8)))
            print(f"{allowed} of {8 * burst} requests were allowed")


if __name__ == "__main__":
    main()
