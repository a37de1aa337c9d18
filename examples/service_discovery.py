"""Service discovery: each instance registers its address, and a load balancer watches the list of live instances.

Without arguments, the program starts two instances as processes. It stops one and kills the other, and shows that the
load balancer notices both. `python service_discovery.py NAME ADDRESS` runs one instance until you press Enter.
"""

import subprocess
import sys
from collections.abc import Iterator

import kvstore

PREFIX = "services/api/"


def run_instance(client: kvstore.Client, name: str, address: str) -> None:
    """Stay registered while serving. The key is deleted at the end, and expires after a crash."""
    with client.register(PREFIX + name, address, ttl="3s"):
        sys.stdin.readline()  # A real instance would run its server here.


def instances(client: kvstore.Client) -> Iterator[dict[str, str]]:
    """Yield the addresses of the live instances by name, and again whenever they change."""
    with client.watch(PREFIX, values=True, initial=True) as events:
        live = {event.key.removeprefix(PREFIX): event.text for event in events.initial_events()}
        yield dict(live)
        for event in events:
            name = event.key.removeprefix(PREFIX)
            before = live.pop(name, None)
            if event.kind == "put":
                live[name] = event.text
            if live.get(name) != before:  # A renewal is a put of the same value, and changes nothing.
                yield dict(live)


def start_instance(name: str, address: str) -> subprocess.Popen[bytes]:
    return subprocess.Popen([sys.executable, __file__, name, address], stdin=subprocess.PIPE)


def demonstrate(client: kvstore.Client) -> None:
    changes = instances(client)

    def wait_for(*names: str) -> None:
        for live in changes:
            print("live instances:", live)
            if live.keys() == set(names):
                return

    with start_instance("1", "10.0.0.1:8000") as first, start_instance("2", "10.0.0.2:8000") as second:
        wait_for("1", "2")
        first.communicate(b"\n")
        wait_for("2")
        second.kill()
        wait_for()
    print("one instance has stopped, and the other has expired")


if __name__ == "__main__":
    with kvstore.connect(timeout=30) as client:
        if len(sys.argv) == 3:
            run_instance(client, name=sys.argv[1], address=sys.argv[2])
        else:
            demonstrate(client)
