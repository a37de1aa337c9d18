"""Sends requests to Consul gateways, and compares their responses with the model. The rules are in consul.py."""

import json
from typing import Any, NamedTuple

from tests.specification.comparison import require
from tests.specification.model.consul import Consul, Index
from tests.specification.rules.applications import ApplicationRules
from tests.specification.stores.gateways import Gateway, Response
from tests.specification.world import KEYS

LOCK_DELAY_ROUNDING_S = (0, 0.05, 0.1)
SWEEP_S = 1.0
"""A gateway releases the keys of an ended session within this time, even if nobody reads them."""


class Read(NamedTuple):
    path: str
    query: dict[str, str]


class Expected(NamedTuple):
    content: Any
    """The JSON of the response, its bytes for a `raw` read, or None for status 404."""
    state: Any
    """The index of a single key. For a listing, it is a tuple that changes exactly when the listing's index must."""


class ConsulRequests(ApplicationRules):
    def begin(self) -> None:
        super().begin()
        allowance_s = self.dice.one_of(0, 0, 2, 2.5)
        self.consul = Consul(self.model.now, allowance_s)
        names = ("one", "two")[: self.dice.one_of(1, 1, 2)]
        self.gateways = [Gateway(self.store, name, allowance_s) for name in names]
        self._listing_indexes: dict[str, dict[tuple, int]] = {}

    def deadlines(self) -> set[float]:
        """Also move the gateway's model to the current time, because `settle()` calls this after each wait."""
        self.consul.advance(self.model.now)
        delays = {end + late_s for end in self.consul.delayed_until.values() for late_s in LOCK_DELAY_ROUNDING_S}
        ends = {session.ends_at for session in self.consul.sessions.values()}
        return delays | ends | set(self.consul.released_at.values())

    def audit(self) -> None:
        """Each Consul key is the store's key with the same name and value."""
        keys = [key for key in KEYS if self.consul.released_at.get(key, 0) + SWEEP_S < self.model.now]
        expected = {key: entry.value for key, entry in self.consul.entries.items() if key in keys}
        found = {key: stored.value for key, stored in self.store.stored(keys, ()).items()}
        require(expected == found, "the store has wrong Consul keys", (expected, found))

    def check_everything(self) -> None:
        self.check_read(Read("kv/", {"recurse": ""}))
        self.check_read(Read("session/list", {}))

    def send(
        self, method: str, path: str, body: Any = b"", *, gateway: Gateway | None = None, **query: Any
    ) -> Response:
        data = body if isinstance(body, bytes) else json.dumps(body).encode()
        response = self.environment.run((gateway or self.dice.choice(self.gateways)).request(method, path, query, data))
        self.note(f"{method} {path}", body, result=response, **query)
        return response

    def expect(self, what: str, response: Response, status: int, content: Any = None) -> None:
        require(response.status == status, f"{what} has status {response.status} instead of {status}", response)
        if content is not None:
            self._compare_json(what, content, response.body if isinstance(content, bytes) else response.json)

    def predict_read(self, read: Read) -> Expected:
        route, _, key = read.path.partition("/")
        if route == "session":
            kind, _, name = key.partition("/")
            sessions = [session.json for _, session in sorted(self.consul.sessions.items())]
            sessions = [each for each in sessions if kind == "list" or name.lower() in (each["ID"], each["Node"])]
            return Expected(sessions, tuple(each["ID"] for each in sessions))
        if "keys" in read.query or "recurse" in read.query:
            listing = self.consul.listing(key, read.query.get("separator", "") if "keys" in read.query else "")
            state = tuple((name, entry and entry.modified) for name, entry in listing.items())
            if "keys" in read.query:
                return Expected(list(listing) if listing or not key else None, state)
            return Expected([entry.json() for entry in listing.values()] or None, state)
        if (entry := self.consul.entries.get(key)) is None:
            return Expected(None, 1)
        return Expected(entry.value if "raw" in read.query else [entry.json()], entry.modified)

    def check_read(self, read: Read) -> Response:
        response = self.send("GET", read.path, **read.query)
        self.compare_read(read, response)
        return response

    def compare_read(self, read: Read, response: Response) -> None:
        content, state = self.predict_read(read)
        self.expect("a read", response, 404 if content is None else 200, content)
        mode = next((name for name in ("stale", "consistent") if name in read.query), "leader")
        for name, value in {"KnownLeader": "true", "LastContact": "0", "Effective-Consistency": mode}.items():
            self._compare_json(name, value, response.headers.get(f"X-Consul-{name}"))
        if not isinstance(state, tuple):
            self._compare_json("X-Consul-Index", state, response.index)
            return
        known = self._listing_indexes.setdefault(read.path, {})
        is_right = known.setdefault(state, response.index) == response.index and len({*known.values()}) == len(known)
        require(is_right and 0 < response.index < 2**48, "the index of a listing does not follow its keys", known)

    def _compare_json(self, path: str, wanted: Any, found: Any) -> None:
        if isinstance(wanted, Index):
            self._learn_index(path, wanted, found)
        elif isinstance(wanted, dict) and isinstance(found, dict):
            require(wanted.keys() == found.keys(), f"{path} has other fields", (wanted, found))
            for name in wanted:
                self._compare_json(f"{path}.{name}", wanted[name], found[name])
        elif isinstance(wanted, list) and isinstance(found, list) and len(wanted) == len(found):
            for item, found_item in zip(wanted, found, strict=True):
                self._compare_json(path, item, found_item)
        else:
            self.require_same(path, wanted, found)

    def _learn_index(self, path: str, index: Index, number: int) -> None:
        if index.number is None:
            index.number = number
            numbers = [1, *(each.number for each in self.consul.indexes[index.key] if each.number is not None)]
            require(numbers == sorted(set(numbers)), f"{path} does not rise", numbers)
        self.require_same(path, index.number, number)
