"""The rules for the Consul gateway."""

from base64 import b64encode
from typing import Any

from tests.specification.comparison import require
from tests.specification.model.consul import Operation, Session
from tests.specification.rules.applications import application_step
from tests.specification.rules.consul_requests import ConsulRequests, Read
from tests.specification.stores.gateways import STATE_PREFIX
from tests.specification.world import KEYS, LARGE

UNKNOWN_SESSION = "00000000-0000-4000-8000-000000000000"
TTLS = {None: 0, "0s": 0, "1s": 1, "1500ms": 1.5, "3s": 3, "4s": 4, "24h": 86_400}
LOCK_DELAYS = {None: 15, "0s": 0, "-1s": 0, "1s": 1, "2.5s": 2.5, 2: 2, 3_000_000_000: 3}
"""The seconds that each form of a duration stands for."""
WRITES = ("set", "cas", "delete", "delete-cas", "lock", "unlock")
READS = ("get", "get-or-empty", "check-index", "check-session", "check-not-exists")
VALUE_BYTES_MAX = 512 * 1024
WAKE_S = 0.5
"""A blocking query responds within this time after a change."""


class ConsulRules(ConsulRequests):
    def begin(self) -> None:
        super().begin()
        self._session_ids = [UNKNOWN_SESSION]
        self._transact([Operation("set", key, b"first") for key in self.dice.some(KEYS, 3, 7)])

    # -- arguments -------------------------------------------------------------------------------------------------

    def _draw_session(self) -> str:
        live = list(self.consul.sessions)
        return self.dice.recent(live if live and self.dice.chance(0.85) else self._session_ids)

    def _draw_index(self, key: str) -> int:
        """Read the key, as a client does before a check-and-set, and choose its index or one that is just wrong."""
        index = self.check_read(Read(f"kv/{key}", {})).index
        if (entry := self.consul.entries.get(key)) is None:
            return self.dice.one_of(0, 0, 0, 1)
        return self.dice.one_of(*[index] * 6, 0, index - 1, index + 1, entry.created.number or 0)

    def _draw_operation(self, verb: str, key: str) -> Operation:
        value, flags = self.dice.one_of(b"", b"x", b"y", LARGE), self.dice.one_of(0, 0, 1, 2**64 - 1)
        session, entry = self._draw_session(), self.consul.entries.get(key)
        if entry and self.dice.chance(0.3):
            value, flags = self.dice.one_of((entry.value, entry.flags), (entry.value, flags), (value, entry.flags))
        if entry and (entry.session or verb == "check-session") and self.dice.chance(0.6):
            session = entry.session
        index = self._draw_index(key) if verb.endswith(("cas", "index")) else 0
        return Operation(verb, key, value, flags, index, session)

    def _draw_lock_key(self) -> str:
        """Prefer the keys that are held, and those whose lock-delay is running or has just ended."""
        keys = [key for key, entry in self.consul.entries.items() if entry.session]
        keys += [key for key, end in self.consul.delayed_until.items() if self.model.now < end + 1]
        return self.dice.choice(keys) if keys and self.dice.chance(0.5) else self.key()

    def _draw_read(self, key: str) -> Read:
        prefix = self.dice.one_of("", self.dice.prefix(), key, key[: self.dice.randrange(len(key))])
        separator = self.dice.options(separator=(None, "/", "/", "/", "b/", "o", "2"))
        path, query = self.dice.one_of(
            (f"kv/{key}", {}),
            (f"kv/{key}", {"raw": ""}),
            (f"kv/{prefix}", {"recurse": "", **separator}),
            (f"kv/{prefix}", {"keys": "", **separator}),
            (f"kv/{prefix}", {"keys": "", **separator, **self.dice.options(recurse=(None, ""))}),
        )
        return Read(path, query | self.dice.one_of({}, {}, {"stale": ""}, {"consistent": ""}))

    def _draw_session_read(self) -> Read:
        kind = self.dice.one_of("list", f"info/{self._draw_session()}", "node/one", "node/TWO")
        return Read(f"session/{kind}", {})

    # -- writes ----------------------------------------------------------------------------------------------------

    def _write(self, operation: Operation) -> None:
        verb = operation.verb
        query: dict[str, Any] = {"flags": operation.flags} if operation.flags else {}
        if verb.endswith("cas"):
            query["cas"] = operation.index
        elif verb.endswith("lock"):
            query["acquire" if verb == "lock" else "release"] = operation.session
        method, body = ("DELETE", b"") if verb.startswith("delete") else ("PUT", operation.value)
        error = self.consul.transact([operation])[1].get(0)
        self.seen[f"consul {verb}: {error or 'applied'}"] += 1
        expected = (500,) if error == "invalid session" else (200, error is None)
        self.expect(verb, self.send(method, f"kv/{operation.key}", body, **query), *expected)

    def _write_and_read(self, verb: str, key: str) -> None:
        self._write(self._draw_operation(verb, key))
        self.settle()
        self.check_read(Read(f"kv/{key}", {}))

    def _transact(self, operations: list[Operation]) -> None:
        steps = [
            {name.title(): value for name, value in each._asdict().items()} | {"Value": b64encode(each.value).decode()}
            for each in operations
        ]
        results, errors = self.consul.transact(operations)
        response = self.send("PUT", "txn", [{"KV": each} for each in steps])
        outcome: dict[str, Any] = {"Results": [{"KV": each} for each in results], "Errors": None}
        if errors:
            self.expect("a transaction", response, 409)
            found = response.json["Errors"]
            self.require_same("the failed operations", list(errors), [each["OpIndex"] for each in found])
            require(all(errors[each["OpIndex"]] in each["What"] for each in found), "an error text differs", found)
            outcome = {"Results": None, "Errors": found}
        if all(each.verb in READS for each in operations):
            outcome |= {"Index": 0, "LastContact": 0, "KnownLeader": True, "ConsistencyLevel": ""}
        self.expect("a transaction", response, 409 if errors else 200, outcome)

    def _delete_prefix(self, prefix: str) -> None:
        for key in self.consul.listing(prefix):
            del self.consul.entries[key]
        self.expect("a recursive delete", self.send("DELETE", f"kv/{prefix}", recurse=""), 200, True)

    # -- sessions --------------------------------------------------------------------------------------------------

    def _create(self, **choices: tuple[Any, ...]) -> str:
        gateway = self.dice.choice(self.gateways)
        fields = self.dice.options(Name=(None, "é"), Behavior=(None, "release", "delete", "delete"), **choices)
        self.expect("create", response := self.send("PUT", "session/create", fields, gateway=gateway), 200)
        session_id = response.json["ID"]
        self.expect("info", info := self.send("GET", f"session/info/{session_id}"), 200)
        index = info.json[0]["CreateIndex"]
        self.compare("the index of a session", self.model.now, index / 1e6)
        shown = {"ID": session_id, "Name": "", "Node": gateway.node_name, "Behavior": "release", "TTL": "", **fields}
        shown |= {"LockDelay": int(LOCK_DELAYS[fields.get("LockDelay")] * 1e9), "NodeChecks": [], "ServiceChecks": None}
        session = Session(shown | {"CreateIndex": index, "ModifyIndex": index}, TTLS[fields.get("TTL")])
        self.expect("info", info, 200, [session.json])
        self.consul.sessions[session_id] = session
        self.consul.renew(session)
        self._session_ids.append(session_id)
        self.settle()
        return session_id

    def _renew(self, session_id: str) -> None:
        self.settle(self.dice.one_of(0, 0.5, 0.5))
        if session := self.consul.sessions.get(session_id):
            self.consul.renew(session)
        response = self.send("PUT", f"session/renew/{session_id}")
        self.expect("renew", response, *((200, [session.json]) if session else (404,)))

    def _destroy(self, session_id: str) -> None:
        self.consul.destroy(session_id)
        self.expect("destroy", self.send("PUT", f"session/destroy/{session_id}"), 200, True)

    # -- rules -----------------------------------------------------------------------------------------------------

    @application_step(weight=4)
    def consul_write(self) -> None:
        self._write_and_read(
            self.dice.one_of("set", "set", "cas", "cas", "delete", "delete-cas"), self._draw_lock_key()
        )

    @application_step(when=lambda self: self.consul.sessions, weight=5)
    def consul_lock(self) -> None:
        self._write_and_read(self.dice.one_of("lock", "lock", "lock", "unlock"), self._draw_lock_key())

    @application_step(weight=3)
    def consul_read(self) -> None:
        for read in (self._draw_read(self.key()), self._draw_read(self.key()), self._draw_session_read()):
            self.check_read(read)

    @application_step(weight=0.6)
    def consul_delete_prefix(self) -> None:
        self._delete_prefix(self.dice.prefix())

    @application_step(weight=4)
    def consul_transaction(self) -> None:
        keys = [self._draw_lock_key() for _ in range(3)]
        verbs = self.dice.choices((*WRITES, *READS, "set", "set", "get", "lock"), k=self.dice.randint(1, 4))
        operations = [self._draw_operation(verb, self.dice.choice(keys)) for verb in verbs]
        self.settle()
        self._transact(operations)

    @application_step(when=lambda self: len(self.consul.sessions) < 4, weight=3)
    def consul_create_session(self) -> None:
        session_id = self._create(TTL=tuple(TTLS), LockDelay=tuple(LOCK_DELAYS))
        if self.dice.chance(0.6):
            self._write(Operation("lock", self.key(), b"held", session=session_id))

    @application_step(weight=1.5)
    def consul_renew_session(self) -> None:
        self._renew(self._draw_session())

    @application_step(weight=0.9)
    def consul_pass_lock_on(self) -> None:
        """A holder's session ends. A rival tries the key just before and just after that, and after the lock-delay."""
        rival = self._create(TTL=(None,), LockDelay=("0s",))
        holder = self._create(TTL=("1s", "1500ms"), LockDelay=("0s", "1s", "2.5s"))
        session, key = self.consul.sessions[holder], self.key()
        for each in (key, self.dice.one_of(key, self.key())):
            self._write(Operation("lock", each, b"held", session=holder))
            self.settle()
        if self.dice.chance(0.6):
            self._renew(holder)
        ends_at = session.ends_at
        if self.dice.chance(0.3):
            self.settle()
            ends_at = self.model.now
            self._destroy(holder)
        for edge in sorted({ends_at, ends_at + session.lock_delay_s}):
            for time in (edge - 0.1, edge):
                self.settle(max(time - self.model.now, 0))
                self._write(Operation("lock", key, b"rival", session=rival))
        for verb in ("lock", "unlock"):
            self.settle()
            self._write(Operation(verb, key, session=rival))
            self.check_read(Read(f"kv/{key}", {}))
        self._destroy(rival)

    @application_step(weight=1.2)
    def consul_destroy_session(self) -> None:
        self._destroy(self._draw_session())

    @application_step(weight=0.4)
    def consul_end_session_with_many_keys(self) -> None:
        """A gateway releases 25 keys at a time."""
        holder = self._create(TTL=(None,), LockDelay=("0s",))
        self._transact([Operation("lock", f"many/{number}", session=holder) for number in range(26)])
        self._destroy(holder)
        self.settle()
        self.compare("the keys of an ended session", list(self.consul.listing("many/")), self.stored_keys("many/"))
        self.check_read(Read("kv/many/", {"recurse": ""}))
        self._delete_prefix("many/")

    @application_step(weight=1.5)
    def consul_wait(self) -> None:
        """Look at the sessions next to a deadline, and try to take the key whose lock-delay ends closest to it."""
        self.wait_near_a_deadline()
        self.check_read(Read("session/list", {}))
        if (ends := self.consul.delayed_until) and self.consul.sessions:
            self._write_and_read("lock", min(ends, key=lambda key: abs(ends[key] - self.model.now)))

    @application_step(weight=2)
    def consul_blocking_query(self) -> None:
        """A query waits for exactly `wait`, unless its index is not the current one, or a write changes it."""
        key, wait_s = self._draw_lock_key(), self.dice.one_of(1.0, 1.5)
        self.settle(quiet_s=wait_s + 0.2)
        read = self._draw_session_read() if self.dice.chance(0.2) else self._draw_read(key)
        operation = self._draw_operation(self.dice.choice(WRITES), self.dice.one_of(key, key, self.key()))
        offset, state = self.dice.one_of(*[0] * 6, -1, 1), self.predict_read(read).state
        query = read.query | {"index": self.check_read(read).index + offset, "wait": f"{wait_s}s"}
        began_at, request = self.environment.now(), self.dice.choice(self.gateways).request("GET", read.path, query)
        waiting = self.environment.loop.create_task(request)
        self.note(f"begin GET {read.path}", result=None, **query)
        self.settle(0.1)
        require(waiting.done() == bool(offset), "a blocking query waits for the wrong index", offset)
        if not offset:
            if read.path.startswith("session") or self.dice.chance(0.2):
                self._destroy(operation.session)
            else:
                self._write(operation)
        changed_at, response = self.environment.now(), self.environment.loop.run_until_complete(waiting)
        if self.predict_read(read).state != state:
            self.seen["blocking query that wakes"] += 1
            require(self.environment.now() - changed_at < WAKE_S, "a blocking query missed a change", response)
        elif not offset:
            self.compare("the duration of a blocking query", wait_s, self.environment.now() - began_at)
        self.compare_read(read, response)

    @application_step()
    def consul_request_at_a_limit(self) -> None:
        """A refused request writes nothing, although its transaction begins with a valid operation."""
        key = self.key()
        write = {"KV": {"Verb": "set", "Key": key, "Value": "bm8="}}
        refused = [
            (413, "PUT", f"kv/{key}", bytes(VALUE_BYTES_MAX + 1), {}),
            (413, "PUT", "txn", [write] * 65, {}),
            (501, "PUT", "txn", [write, {"KV": {"Verb": self.dice.one_of("get-tree", "delete-tree"), "Key": "a"}}], {}),
            (403, "PUT", "txn", [write, {"KV": {"Verb": "get", "Key": f"{STATE_PREFIX}a"}}], {}),
            (403, self.dice.one_of("GET", "DELETE"), f"kv/{STATE_PREFIX}", b"", {"recurse": ""}),
            (400, "PUT", f"kv/{key}", b"no", self.dice.one_of({"flags": 2**64}, {"flags": -1}, {"cas": "x"})),
            (400, "PUT", f"kv/{key}", b"no", {"cas": 0, "acquire": self._draw_session()}),
            (400, self.dice.one_of("GET", "PUT", "DELETE"), "kv/", b"", {}),
            (500, "PUT", f"kv/{key}", b"no", {"dc": "dc2"}),
            (
                500,
                "PUT",
                "session/create",
                self.dice.one_of({"TTL": "999ms"}, {"TTL": "86401s"}, {"Behavior": "x"}),
                {},
            ),
            (501, "PUT", "session/create", self.dice.one_of({"Checks": ["web"]}, {"Node": "three"}), {}),
        ]
        for status, method, path, body, query in self.dice.sample(refused, 4):
            self.expect("an invalid request", self.send(method, path, body, **query), status)
        if self.dice.chance(0.5):
            self._transact([Operation("get-or-empty", "a/missing")] * 64)
        else:
            self._write(Operation("set", key, bytes(VALUE_BYTES_MAX)))
            self.settle()
            self._write(Operation("set", key, b"x"))
