"""Key states whose keys, values and content types are easy to find in the raw bytes of a database file."""

from kvstore.storage.record import Record, ReplicaState

KEY_COUNT = 300


def key_of(number: int) -> bytes:
    return b"a key that is long enough to find %04d" % number


def state_of(number: int, size: int = 60) -> ReplicaState:
    value = b"the value of number %04d" % number + b"." * size
    return ReplicaState(100 + number, Record(100 + number, 50 + number, False, value, f"text/x-{number:04}"))


STATES = {key_of(number): state_of(number) for number in range(KEY_COUNT)}
VICTIM = 137
"""The number of the key that most tests corrupt."""
KEY = key_of(VICTIM)
