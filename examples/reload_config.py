"""Live configuration: the application reads its settings once, and a watch keeps them up to date without polling."""

import threading
import time
from collections.abc import Iterator

import kvstore


def settings(client: kvstore.Client, prefix: str) -> Iterator[dict[str, str]]:
    """Yield the settings under a prefix as a dict: first all of them, and then again after each change.

    The first dict shows one moment. Later states may be skipped, but the latest one always arrives. Changes arrive one
    key at a time, so settings that must change together belong in one value.
    """
    with client.watch(prefix, values=True, initial=True, snapshot=True) as events:
        current = {event.key.removeprefix(prefix): event.text for event in events.initial_events()}
        yield dict(current)
        for event in events:
            name = event.key.removeprefix(prefix)
            if event.kind == "put":
                current[name] = event.text
            else:  # The key was deleted or has expired.
                current.pop(name, None)
            yield dict(current)


def operate(client: kvstore.Client) -> None:
    """Simulate an operator who changes the settings while the application runs."""
    client.put("shop/config/banner", "Sale!", ttl=2)
    for colour in ("red", "yellow", "green"):
        time.sleep(0.3)
        client.put("shop/config/colour", colour)


def main() -> None:
    with kvstore.connect(timeout=30) as client:
        client.put("shop/config/colour", "blue")
        operator = threading.Thread(target=operate, args=[client])
        changes = settings(client, "shop/config/")
        print("running with", next(changes))
        operator.start()
        for current in changes:
            print("running with", current)
            if current.get("colour") == "green" and "banner" not in current:
                break
        operator.join()


if __name__ == "__main__":
    main()
