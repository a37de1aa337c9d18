"""Chooses random requests. A seed always gives the same requests, apart from indexes and session ids."""

import time
from base64 import b64decode, b64encode, encodebytes
from random import Random
from typing import Any

from tests.e2e.consul.differential.invalid_requests import INVALID_REQUESTS
from tests.e2e.consul.differential.pairing import Pairing, listing_name
from tests.e2e.consul.differential.steps import Pair, Step
from tests.support.consul_agent import NODE_NAME

UINT64_MAX = (1 << 64) - 1
VALUE_BYTES_MAX = 512 << 10
BUSY_KEYS = ("a", "a/b", "a/b/c", "b")
"""These keys are chosen most often, so that many operations meet on one key."""
ODD_KEYS = (
    *("a/", "a/b/", "a/c", "a.b", "a0", "ab", "A", "a::b::c", "a:::b", "a--b", "aaa", "b/a/b/a", "~", "a/" + "x" * 900),
    *("_", "_c", "_consul", "_consul.", "_consul-a/b", "_consul0", "_consul0/a", "_consulate/a", "_d/a", "a/_consul/b"),
    *(
        "é",
        "e\u0301",
        "é/ü/ß",
        "日本/語",
        "日本語",
        "\uff5e",
        "😀/a",
        "a/😀",
        "a b",
        " a ",
        "a+b",
        "a%2Fb",
        "a?b#c&d=e",
    ),
    *('a"b', "a\\b", "<a>&'", "a;b,c", ".a", "a/...", "{a}*"),
)
TXN_ONLY_KEYS = ("/a", "a//b", "a/../b", ".", "a\tb", "a\n", "a\x01b", "a\x7f", "a\u00a0b", "a\u2028", "a\U000e0001")
"""Consul redirects or rejects a path with one of these keys, but accepts them in a transaction."""
SEPARATORS = (
    "/",
    "/",
    "/",
    "",
    ".",
    ":",
    "::",
    "--",
    "a",
    "aa",
    "/b",
    "b/",
    "_",
    "o",
    "l",
    "l/",
    "ul0",
    "ü",
    "本",
    " ",
)
VALUES = (b"", b"", b"1", b"2", b"null", b"<html>", "é😀".encode(), b"\x00", b"\xff\xfe\r\n", bytes(range(256)))
FLAGS = (0, 0, 0, 0, 1, 42, (1 << 53) + 1, 1 << 63, UINT64_MAX)
VERBS = (
    *("set", "set", "cas", "get", "delete", "delete-cas", "lock", "lock", "unlock"),
    *("check-index", "check-session", "check-not-exists"),
)
UNKNOWN_SESSION = "01234567-89ab-cdef-0123-456789abcdef"
LIVE_SESSIONS_MAX = 6
LOCK_KEY_STEPS = 100
LOCK_KEY_S = 30.0
"""A lock-delay ends after 60 s at the latest, and not at the same moment on both servers. Sessions with a lock-delay
therefore acquire only one special key, which is replaced after LOCK_KEY_STEPS, or after this time on a stalled machine.
"""


class Generator:
    """Chooses each request from the seed and from the state that the earlier responses have shown."""

    def __init__(self, seed: int, known: Pairing) -> None:
        self._seed = seed
        self._random = Random(seed)
        self._choice = self._random.choice
        self._known = known
        self._steps = 0
        self._replace_lock_key()

    def next_step(self) -> Step:
        """Return the next request."""
        self._steps += 1
        if self._steps % LOCK_KEY_STEPS == 0 or time.monotonic() > self._lock_key_deadline:
            self._replace_lock_key()
        weights = {
            self._get: 6,
            self._list: 12,
            self._blocking_query: 4,
            self._put: 16,
            self._lock: 16,
            self._delete: 5,
            self._delete_prefix: 1,
            self._txn: 20,
            self._create_session: 5 if len(self._known.live) < LIVE_SESSIONS_MAX else 0,
            self._destroy_session: 4,
            self._read_session: 5,
            self._next_step_of_lock_delay: 5,
            lambda: self._choice(INVALID_REQUESTS): 4,
        }
        return self._random.choices([*weights], [*weights.values()])[0]()

    def _replace_lock_key(self) -> None:
        self._lock_key = f"locks/{self._seed}/{self._steps}"
        self._lock_key_deadline = time.monotonic() + LOCK_KEY_S

    # -- requests --------------------------------------------------------------------------------------------

    def _get(self) -> Step:
        if self._chance(0.4):
            return Step("raw", "GET", "kv/", self._key(), {"raw": "", **self._read_options()})
        return Step("get", "GET", "kv/", self._key(), self._read_options())

    def _list(self) -> Step:
        if self._chance(0.3):
            ignored = self._choice(({}, {}, {}, {"raw": ""}, {"separator": "/"}))
            return Step("recurse", "GET", "kv/", self._prefix(), {"recurse": "", **ignored, **self._read_options()})
        name = self._choice(("separator",) * 8 + ("seperator", "recurse"))
        parameters = {"keys": "", name: self._choice(SEPARATORS), **self._read_options()}
        return Step("keys", "GET", "kv/", self._prefix(), parameters)

    def _blocking_query(self) -> Step:
        """Return a query that must not wait because its index is outdated, or one that waits only briefly."""
        key = self._key()
        indexes = self._known.indexes[key]
        if len(indexes) > 1 and self._chance(0.6):
            return Step("outdated index", "GET", "kv/", key, {"index": self._choice(indexes[:-1]), "wait": "10m"})
        step = self._list() if self._chance(0.6) else Step("get", "GET", "kv/", key)
        last = self._known.listings.get(listing_name(step), ("", 0))[1] if step.is_listing else self._index(key)
        return Step("short wait", "GET", "kv/", step.target, {**step.parameters, "index": last, "wait": "1ms"})

    def _put(self) -> Step:
        key = self._key()
        value, flags = self._content(key)
        if self._chance(0.002):
            value = self._random.randbytes(VALUE_BYTES_MAX)
        parameters: dict[str, Any] = {"flags": flags} if flags else {}
        if self._chance(0.5):
            return Step("put", "PUT", "kv/", key, parameters, value)
        return Step("cas", "PUT", "kv/", key, {**parameters, "cas": self._index(key)}, value)

    def _lock(self) -> Step:
        kind = self._choice(("acquire", "acquire", "release"))
        key = self._held_key() if self._chance(0.4) else self._key()
        value, flags = self._content(key)
        return Step(kind, "PUT", "kv/", key, {kind: self._session_for(key), "flags": flags}, value)

    def _delete(self) -> Step:
        key = self._key()
        if self._chance(0.4):
            return Step("delete", "DELETE", "kv/", key)
        return Step("delete-cas", "DELETE", "kv/", key, {"cas": self._index(key)})

    def _delete_prefix(self) -> Step:
        return Step("delete recurse", "DELETE", "kv/", self._prefix() or self._prefix(), {"recurse": ""})

    def _txn(self) -> Step:
        if self._chance(0.02):  # This is the largest transaction that Consul accepts.
            keys = self._random.choices(BUSY_KEYS + ODD_KEYS + TXN_ONLY_KEYS, k=64)
            return _txn_step([self._operation(self._choice(("set", "set", "delete")), key) for key in keys])
        if self._chance(0.4):
            keys = [self._held_key() if self._chance(0.4) else self._key() for _ in range(self._random.randint(1, 4))]
            return _txn_step([self._promising_operation(key) for key in keys])
        keys = [self._choice(TXN_ONLY_KEYS) if self._chance(0.1) else self._key() for _ in range(3)]
        operations = []
        for _ in range(self._choice((0, *(1, 1, 2, 2, 3, 4, 6) * 4))):
            verb = "unknown" if self._chance(0.01) else "set" if self._chance(0.2) else self._choice(VERBS)
            operations.append(self._operation(verb, "" if self._chance(0.01) else self._choice(keys)))
        return _txn_step(operations)

    def _promising_operation(self, key: str) -> dict[str, Any]:
        """Return an operation that succeeds unless an earlier one of its transaction interferes."""
        if key not in self._known.entries:
            return self._operation(self._choice(("cas", "delete-cas", "check-not-exists")), key) | {"Index": 0}
        if holder := self._known.holder(key):
            return self._operation(self._choice(("lock", "unlock", "check-session")), key) | {"Session": holder}
        verb = self._choice(("cas", "delete-cas", "check-index", "get"))
        return self._operation(verb, key) | {"Index": self._known.indexes[key][-1]}

    def _operation(self, verb: str, key: str) -> dict[str, Any]:
        value, flags = self._content(key)
        value = value[:1000]  # The largest value would not fit into a transaction.
        encodings = (*[b64encode(value).decode() or None] * 4, encodebytes(value).decode(), [*value])
        operation = {"Verb": verb, "Key": key, "Value": self._choice(encodings), "Flags": flags}
        if verb in ("cas", "delete-cas", "check-index") or self._chance(0.1):
            operation["Index"] = self._index(key)
        if verb in ("lock", "unlock", "check-session") or self._chance(0.1):
            operation["Session"] = self._session_for(key)
        return operation

    def _create_session(self, kind: str = "") -> Step:
        kind = kind or self._choice(("create",) * 6 + ("create with delay", "create unused"))
        delays = {
            "create": ("0s", "0ms", 0),
            "create with delay": ("60s", "1h", "1m0.5s", 60, 90 * 10**9),
            "create unused": (None, "1ms", "1.5s", "500ns", 5, 999, 1000),  # These sessions never acquire a key.
        }
        fields = {
            "LockDelay": self._choice(delays[kind]),
            "Behavior": self._choice((None, "", "release", "delete", "delete")),
            "TTL": self._choice((None, "", "0s", "12h", "24h", "600m30s")),
            "Name": self._choice((None, "", "leader", 'é "<😀>"\n')),
            "Node": self._choice((None, NODE_NAME, NODE_NAME.upper())),
            "Checks": self._choice((None, [], ["serfHealth"])),
        }
        spell = self._choice((str, str, str.lower))
        body = {spell(name): value for name, value in fields.items() if value is not None}
        return Step(kind, "PUT", "session/create", body=body)

    def _destroy_session(self) -> Step:
        return Step("destroy", "PUT", "session/destroy/", self._session([*self._known.live]))

    def _read_session(self) -> Step:
        session = self._session([*self._known.live])
        steps = (
            Step("renew", "PUT", "session/renew/", session),
            Step("renew", "PUT", "session/renew/", session),
            Step("info", "GET", "session/info/", session, self._read_options()),
            Step("session list", "GET", "session/list", "", self._read_options()),
            Step("session node", "GET", "session/node/", self._choice((NODE_NAME, NODE_NAME.upper(), "other"))),
        )
        return self._choice(steps)

    def _next_step_of_lock_delay(self) -> Step:
        """Return a step that leads to a lock-delay or runs into one, which chance alone would seldom do."""
        key = self._lock_key
        delaying = [session for session, kind in self._known.live.items() if kind == "create with delay"]
        if key in self._known.delayed:
            if self._chance(0.5):
                other = self._operation(self._choice(VERBS), "" if self._chance(0.1) else self._key())
                return _txn_step([other, self._operation("lock", key)])
            return Step("acquire", "PUT", "kv/", key, {"acquire": self._session_for(key)})
        if holder := self._known.holder(key):
            return Step("destroy", "PUT", "session/destroy/", holder)
        if delaying:
            return Step("acquire", "PUT", "kv/", key, {"acquire": self._choice(delaying)})
        return self._create_session("create with delay")

    # -- arguments -------------------------------------------------------------------------------------------

    def _chance(self, probability: float) -> bool:
        return self._random.random() < probability

    def _key(self) -> str:
        return self._choice(ODD_KEYS if self._chance(0.4) else (*BUSY_KEYS, self._lock_key))

    def _held_key(self) -> str:
        held = [key for key in BUSY_KEYS + ODD_KEYS if self._known.holder(key)]
        return self._choice(held) if held else self._key()

    def _prefix(self) -> str:
        if self._chance(0.4):
            return self._choice(("", "", "", "a", "a/", "_", "_consul", "locks/"))
        key = self._key()
        return key[: self._random.randint(1, len(key))]

    def _content(self, key: str) -> tuple[bytes, int]:
        """Return a value and flags. They are often the current ones, so that many writes change nothing."""
        if (entry := self._known.entries.get(key)) and self._chance(0.35):
            return b64decode(entry["Value"] or ""), entry["Flags"] if self._chance(0.8) else self._choice(FLAGS)
        return self._choice(VALUES), self._choice(FLAGS)

    def _index(self, key: str) -> Pair | int:
        """Return the key's latest index, an earlier one, 0, or one that no key ever has."""
        indexes = self._known.indexes[key]
        if indexes and self._chance(0.7):
            return indexes[-1] if self._chance(0.75) else self._choice(indexes[-4:])
        return self._choice((0, 0, 0, 0, 2, UINT64_MAX))

    def _session_for(self, key: str) -> Pair | str:
        if (holder := self._known.holder(key)) and self._chance(0.5):
            return holder
        kinds = ("create", "create with delay") if key == self._lock_key else ("create",)
        return self._session([session for session, kind in self._known.live.items() if kind in kinds])

    def _session(self, live: list[Pair]) -> Pair | str:
        """Return one of the live sessions, or else a destroyed, unknown or missing session."""
        if live and self._chance(0.8):
            return self._choice(live)
        destroyed = [session for session in [*self._known.sessions.values()][-10:] if session not in self._known.live]
        return self._choice(destroyed) if destroyed and self._chance(0.5) else self._choice((UNKNOWN_SESSION, ""))

    def _read_options(self) -> dict[str, str]:
        return self._choice(({}, {}, {}, {}, {"stale": ""}, {"consistent": ""}, {"pretty": ""}, {"dc": "dc1"}))


def read_back(step: Step) -> list[Step]:
    """Return the reads that show the effect of a step, so that no later write can hide a difference."""
    if step.kind in ("destroy", "delete recurse") or len(step.operations) > 10:
        return [Step("read back", "GET", "kv/", "", {"recurse": ""})]
    if step.kind == "txn":
        keys = [operation["Key"] for operation in step.operations if not operation["Verb"].startswith(("get", "check"))]
    else:
        keys = [step.target] if step.kind in ("put", "cas", "acquire", "release", "delete", "delete-cas") else []
    return [
        Step("read back", "PUT", "txn", body=[{"KV": {"Verb": "get", "Key": key}}])
        if key in TXN_ONLY_KEYS
        else Step("read back", "GET", "kv/", key)
        for key in dict.fromkeys(keys)
        if key
    ]


def _txn_step(operations: list[dict[str, Any]]) -> Step:
    return Step("txn", "PUT", "txn", body=[{"KV": operation} for operation in operations])
