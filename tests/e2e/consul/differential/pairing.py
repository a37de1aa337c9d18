"""Records which indexes and session ids of Consul and the gateway correspond, and what the responses have shown.

The indexes of one key must correspond one to one and in the same order. CreateIndex and ModifyIndex share that mapping.
It follows that each of them changes exactly when Consul's does, and that they are equal exactly when Consul's are.
"""

import re
from collections import defaultdict
from dataclasses import dataclass, field
from typing import Any

from kvstore.tools.consul.store.entries import SESSION_ID
from tests.e2e.consul.differential.steps import Pair, Reply, Step

INDEX_HEADER = "x-consul-index"


class Mismatch(AssertionError):
    """The gateway has responded differently from Consul."""


@dataclass
class Pairing:
    """The corresponding values that the responses have shown so far."""

    indexes: defaultdict[str, list[Pair]] = field(default_factory=lambda: defaultdict(list))
    """The indexes of each key or session, oldest first."""
    entries: dict[str, dict[str, Any]] = field(default_factory=dict)
    """Consul's JSON object of each key that exists."""
    sessions: dict[str, Pair] = field(default_factory=dict)
    """The ids of all sessions that were ever created, by Consul's id."""
    live: dict[Pair, str] = field(default_factory=dict)
    """The kind of the step that created each live session, in the order of creation."""
    delayed: set[str] = field(default_factory=set)
    """The keys for which a lock-delay has started."""
    listings: dict[tuple[object, ...], tuple[str, Pair]] = field(default_factory=dict)
    """The last result and the last index of each listing."""
    _consul_ids: dict[str, str] = field(default_factory=dict)

    def add_session(self, session: Pair, kind: str) -> None:
        """Record the ids of a new session."""
        self.sessions[session.consul] = session
        self.live[session] = kind
        self._consul_ids[session.gateway] = session.consul

    def with_consul_ids(self, body: Any) -> Any:
        """Return a body of the gateway with Consul's session ids in place of its own."""
        match body:
            case dict():
                return {name: self.with_consul_ids(value) for name, value in body.items()}
            case list():
                return [self.with_consul_ids(item) for item in body]
            case bytes():
                return self.with_consul_ids(body.decode("latin-1")).encode("latin-1")
            case str():
                return re.sub(SESSION_ID, lambda match: self._consul_ids.get(match[0], match[0]), body)
        return body

    def pair_indexes(self, name: str, consul: dict[str, Any], gateway: dict[str, Any]) -> None:
        """Check the indexes of a key or a session, and replace the gateway's indexes with Consul's."""
        known = self.indexes[name]
        for index in ("CreateIndex", "ModifyIndex"):
            pair = Pair(consul[index], gateway[index])
            if pair not in reversed(known):
                if known and not (pair.consul > known[-1].consul and pair.gateway > known[-1].gateway):
                    raise Mismatch(f"{index} of {name!r} is {pair}, which does not fit the earlier {known[-3:]}")
                known.append(pair)
            gateway[index] = consul[index]

    def check_listing_index(self, step: Step, consul: Reply, gateway: Reply) -> None:
        """Check that the index of a listing changes with its result, and stays the same while Consul's does."""
        result, index = repr(consul.body), Pair(int(consul.headers[INDEX_HEADER]), int(gateway.headers[INDEX_HEADER]))
        last_result, last_index = self.listings.get(listing_name(step), (None, Pair(None, None)))
        if not 1 < index.gateway < 1 << 53:
            raise Mismatch(f"the index {index.gateway} of a listing is out of range")
        if result != last_result and index.gateway == last_index.gateway:
            raise Mismatch("the result of the listing has changed, but its index has not")
        if (result, index.consul) == (last_result, last_index.consul) and index.gateway != last_index.gateway:
            raise Mismatch("the index of the listing has changed, although nothing below its prefix has")
        self.listings[listing_name(step)] = (result, index)

    def learn(self, step: Step, consul: Reply) -> None:
        """Update the known keys and sessions, from which the generator chooses its arguments."""
        if step.kind == "destroy" and step.target in self.live and self.live.pop(step.target) == "create with delay":
            self.delayed |= {key for key in self.entries if self.holder(key) == step.target}
        if step.kind != "read back":
            return
        key = step.operations[0]["Key"] if step.operations else step.target
        for gone in [name for name in self.entries if name == key or (step.is_listing and name.startswith(key))]:
            del self.entries[gone]
        self.entries |= {entry["Key"]: entry for entry in objects_of(step, consul)}

    def holder(self, key: str) -> Pair | None:
        """Return the session that holds a key."""
        return self.sessions.get(self.entries.get(key, {}).get("Session"))


def listing_name(step: Step) -> tuple[object, ...]:
    """Return the parts of a request that decide the result of a listing."""
    return step.route, step.target, *(step.parameters.get(name) for name in ("keys", "separator", "seperator"))


def objects_of(step: Step, reply: Reply) -> list[dict[str, Any]]:
    """Return the JSON objects of the keys or the sessions in a response."""
    if step.route == "txn" and isinstance(reply.body, dict):
        return [result["KV"] for result in reply.body["Results"] or ()]
    return [item for item in reply.body if isinstance(item, dict)] if isinstance(reply.body, list) else []


def errors_of(reply: Reply) -> list[dict[str, Any]]:
    """Return the errors of a transaction."""
    return reply.body["Errors"] if reply.status == 409 and reply.body else []
