"""What the programs of this directory share. Each takes a store's address, a key prefix and the name of a situation."""

import sys
import time

import kvstore

ADDRESS, PREFIX, SITUATION = sys.argv[1:4]
LONG_TTL = 3_600
"""A lease that outlasts every test, so that a missing release cannot go unnoticed by expiring."""


def connect(address=ADDRESS):
    return kvstore.connect(address, timeout=60)


def leases(client):
    """Return the names of this program's locks and registered keys."""
    keys = [entry.key for entry in client.list(f"{PREFIX}registered")]
    return sorted(name.removeprefix(PREFIX) for name in [*keys, *(lock.name for lock in client.locks(PREFIX))])


def wait_until(condition):
    """Wait without a time limit, which the test has for the whole program."""
    while not condition():
        time.sleep(0.02)


def wait_until_released():
    with connect() as observer:
        wait_until(lambda: not leases(observer))


def ignore_change(key, old, new):
    """Give a mirror a task and a thread for its callback. They must not refer to the main module, or it stays alive."""
