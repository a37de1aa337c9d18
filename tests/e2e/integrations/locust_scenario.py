"""A locustfile that calls every method of the client, and writes what Locust should count into the directory RECORD.

The nodes' default level is weak. The token may use only the keys and locks under `app/`.
"""

import inspect
import json
import os
from collections import Counter
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from uuid import uuid4

from locust import constant, events, task
from locust.runners import WorkerRunner

import kvstore
from kvstore import Get, Incr, Put
from kvstore.integrations.locust import KvstoreUser
from kvstore.integrations.measured_client import LOCAL_METHODS, PREFIXES

record = Counter()


def expect(*entries):
    record.update(entries)


@events.init.add_listener
def write_results_at_exit(environment, **_):
    @events.quit.add_listener
    def write_results(**_):
        Path(os.environ["RECORD"], f"record-{os.getpid()}.json").write_text(json.dumps(record))
        if not isinstance(environment.runner, WorkerRunner):
            failures = {error.to_name(): error.occurrences for error in environment.stats.errors.values()}
            Path(os.environ["RECORD"], "failures.json").write_text(json.dumps(failures))


class EveryCall(KvstoreUser):
    connect_options = {"timeout": 60}  # noqa: RUF012
    wait_time = constant(0.1)

    def on_start(self):
        self.steps = [self.keys, self.many_keys, self.history, self.locks, self.streams, self.failures, self.finish]
        self.prefix = f"app/{uuid4().hex}/"
        self.own = self.client.namespace(self.prefix)
        expect("get default forbidden")  # A node denies access before it chooses a level.
        self.client.get("secret/start")

    def on_stop(self):
        expect("get weak forbidden")
        self.client.get("secret/stop")

    @task
    def next_step(self):
        if self.steps:
            self.steps.pop(0)(self.own)

    def keys(self, client):
        assert isinstance(self.client, kvstore.Client)
        assert inspect.getdoc(client.put) == inspect.getdoc(kvstore.Client.put)
        assert client.get("k") is client.get_json("k") is None
        assert not client.exists("k", consistency="eventual")
        expect("get weak", "get_json weak", "exists eventual")
        written = client.put_json("k", 1, consistency="strong")
        client.put("k", "2", if_match=written)
        with suppress(kvstore.VersionMismatch):
            client.put("k", "3", if_match=written)
            raise AssertionError
        expect("put_json strong", "put strong", "put strong")
        client.update("k", lambda _: str(client.incr("n")))
        client.compare_and_set("k", "1", "2")
        client.append("log", "x", consistency="weak")
        expect("update strong", "incr strong", "compare_and_set strong", "append weak")
        client.patch(f"document/{id(self)}", {"a": 1}, consistency="weak")
        expect("patch weak")
        client.getset("k", "3")
        client.touch("k", 600)
        client.get_and_touch("k", 600)
        client.txn([Put("a", "1"), Get("k")])
        client.delete("a")
        expect("getset strong", "touch strong", "get_and_touch strong", "txn strong", "delete weak")
        session = client.session(consistency="eventual")
        session.put("s", "1")
        session.update("s", lambda _: "2")
        expect("put eventual", "update strong")
        client.put("k", "4", w="all")
        client.get("k", r=1)
        client.get("k", max_staleness=2)
        client.get("k", max_staleness="2000ms")
        expect("put weak,w=all", "get weak,r=1", "get bounded,max_staleness=2s", "get bounded,max_staleness=2s")

    def many_keys(self, client):
        client.put_many({f"m/{number}": "v" for number in range(120)}, consistency="strong")
        assert len(client.get_many(f"m/{number}" for number in range(120))) == 120
        client.batch([Get("k")])
        client.batch([Incr("n")])
        expect("put_many strong", "get_many weak", "batch weak", "batch strong")
        assert len([*client.list("m/")]) == client.count("m/") == 120
        for entry in client.list("m/", snapshot=True):
            client.get(entry.key)
            break
        client.delete_prefix("m/")
        expect("list weak", "count weak", "list strong", "get weak", "delete_prefix weak")

    def history(self, client):
        client.set_policy("h/", keep_versions=5)
        client.update_policy("h/", keep_versions=6)
        client.policies()
        written = client.put("h/k", "v", consistency="strong")
        expect("set_policy strong", "update_policy strong", "policies strong", "put strong")
        now = datetime.now(UTC)
        assert [*client.history("h/k")]
        assert [*client.prefix_history("h/")]
        list(client.plan_rollback("h/", now))
        client.rollback("h/k", written)
        expect("history strong", "prefix_history strong", "plan_rollback strong", "rollback strong")
        client.erase_history("h/k")
        client.erase_prefix_history("h/")
        client.remove_policy("h/")
        expect("erase_history strong", "erase_prefix_history strong", "remove_policy strong")

    def locks(self, client):
        with client.lock("l", ttl=60) as lock:
            lock.renew()
            client.put("fenced", "v", fence=lock, consistency="strong")
            with suppress(kvstore.LockHeld), client.lock("l", wait=0):
                raise AssertionError
            client.locks()
            client.lock_info("l")
        expect("lock.acquire strong", "lock.renew strong", "put strong", "lock.acquire strong")
        expect("locks strong", "lock_info strong", "lock.release strong")
        with suppress(kvstore.LockLost):
            client.put("fenced", "v", fence=lock, consistency="strong")
        expect("put strong lock-lost")
        with client.election("e", ttl=60) as election, election.observe() as observer:
            election.renew()
            assert election.leader().leader == next(observer).leader
        expect(*(f"election.{name} strong" for name in ("campaign", "renew", "leader", "resign")))
        client.vote("v", "yes")
        client.vote_result("v")
        expect("election.observe none", "vote strong", "vote_result strong")

    def streams(self, client):
        with client.register("r/1", "up", ttl=60), client.watch("r/", initial=True) as watch:
            assert len(watch.initial_events()) == 1
            with client.mirror("r/") as mirror:
                mirror.sync()
                assert len(mirror) == 1
        expect("registration.start strong", "registration.close strong", "watch none", "watch.initial_events none")
        expect("mirror none", "mirror.sync none")

    def failures(self, _):
        with suppress(kvstore.NotAllowed):
            list(self.client.list("secret/"))
        with suppress(kvstore.NotAllowed):
            self.client.put(f"secret/{uuid4()}", "v", consistency="eventual")
        assert isinstance(self.own.batch([Get("k"), Get("x" * 5000)])[1], kvstore.BadRequest)
        expect("list weak forbidden", "put eventual forbidden", "batch weak bad-key", "get weak forbidden")
        self.client.get(f"secret/{uuid4()}")
        raise AssertionError

    def finish(self, _):
        methods = {
            prefix + name
            for kind, prefix in PREFIXES.items()
            for name, _ in inspect.getmembers(kind, inspect.isfunction)
            if not name.startswith("_")
        }
        forgotten = methods - LOCAL_METHODS - {entry.split()[0] for entry in record}
        Path(os.environ["RECORD"], f"done-{uuid4()}").write_text(" ".join(forgotten))
