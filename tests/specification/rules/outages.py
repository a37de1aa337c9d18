"""The rules for a restart, and for a node that is cut off while the other rules go on at the majority."""

from contextlib import closing
from dataclasses import replace
from http import HTTPStatus
from typing import Any

import aiohttp

import kvstore
from tests.specification.comparison import require
from tests.specification.machine import Caller, step
from tests.specification.model.keys import Operation
from tests.specification.model.site import Site
from tests.specification.model.state import Refused
from tests.specification.rules.listings import draw_selection, without_versions
from tests.specification.rules.operations import arguments
from tests.specification.rules.writes import WriteRules
from tests.specification.stores.targets import Target
from tests.specification.world import KEYS

DETECTION_S = 3.0
"""All nodes have noticed a partition after this long."""
HEALING_S = 4.0
"""After this long, a reconnected node has delivered its writes and caught up."""
ORDERED_S = 1.05
"""Of two writes that are this far apart, the later one wins."""
TIMEOUT_S = 0.2
"""The timeout of a request that must fail at the site."""
REQUEST_DELAYS_S = ((0.0, 0.05), (0.1, 0.0), (0.0, 0.3))
"""The delays of the peer requests to and from a distant node."""


class RestartRules(WriteRules):
    @step("Client.close", weight=0.3, has_caller=False)
    def restart(self) -> None:
        self.disconnect()
        self.store.restart()


def is_cut_off(machine: SiteRules) -> bool:
    return machine.site is not None


async def _write_to_all_without_retry(store: Target) -> int:
    url, headers = f"{store.endpoints[0]}/v1/kv/key?w=all", {"Authorization": f"Bearer {store.token}"}
    async with aiohttp.request("PUT", url, headers=headers, data=b"1") as response:
        return response.status


class SiteRules(WriteRules):
    policies_at_start = (0, 0, 1)

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.site: Site | None = None
        self._tokens_at_site: set[str] = set()

    def any_caller(self) -> Caller:
        """The site cannot verify a token that was created during the outage."""
        caller = super().any_caller()
        return caller._replace(token=None) if self.site and caller.token not in self._tokens_at_site else caller

    def end(self) -> None:
        if self.site:
            self.reconnect_site()
        super().end()

    def deadlines(self) -> set[float]:
        return super().deadlines() | (self.site.deadlines() if self.site else set())

    @step(when=lambda self: self.store.can_cut_off and not self.site, weight=2, has_caller=False)
    def cut_off_site(self) -> None:
        self._tokens_at_site = set(self.model.tokens)
        for name in self.model.tokens:  # A node accepts an offline token only if it has seen that token.
            self.call(self.store.connect(self.subject.secrets[name], endpoints=self.store.site_endpoint).exists, "a")
        self.subject.clients.clear()
        self.store.cut_off_site()
        self.site = Site(self.model)
        self.note_outage()
        self.settle(DETECTION_S)

    @step(when=lambda self: self.store.can_cut_off and not self.site, weight=0.7, has_caller=False)
    def restart_distant_node(self) -> None:
        """As soon as a restarted node is ready, the other nodes count it towards their quorums."""
        for delays_s in REQUEST_DELAYS_S:
            with closing(type(self.store)(self.environment)) as store:
                self.environment.run(store.stop_node(2))
                self.environment.sleep(self.dice.uniform(0, 1))
                self.environment.run(store.start_distant_node(2, *delays_s, loses_data=self.dice.one_of(False, True)))
                status = self.environment.run(_write_to_all_without_retry(store))
            require(status == HTTPStatus.OK, "a write to all replicas failed although all nodes were ready", status)

    def _site_client(self) -> Any:
        caller = self.caller._replace(node=-1)
        if caller not in self.subject.clients:
            self.subject.clients[caller] = self.new_client(endpoints=self.store.site_endpoint)
        return self.subject.clients[caller]

    def _weak_level(self) -> str:
        return self.dice.one_of("weak", "eventual")

    @step("Client.put", "Client.delete", when=is_cut_off, weight=3)
    def write_at_site(self) -> None:
        self._write_at_site(self.plain_operation("put", "put", "delete"))

    def _write_at_site(self, operation: Operation) -> None:
        level = self._weak_level()
        self.settle(ORDERED_S)
        method = getattr(self._site_client(), operation.kind)
        self.check(lambda: self.site.write(operation, level), method, **arguments(operation), consistency=level)
        self.settle(ORDERED_S)

    @step("Client.incr", "Client.append", when=is_cut_off, weight=4)
    def change_at_site(self) -> None:
        key = self.key()
        for _ in range(self.dice.randint(1, 3)):
            change, level = self.plain_operation("incr", "append", key=key), self._weak_level()
            change = replace(change, value=change.value and b"%d" % self.dice.randrange(10))
            if self.site.estimate().current(key) or self.site.is_waiting(key):
                change = replace(change, ttl=None)
            self.seen["change that waits behind another"] += self.site.is_waiting(key)
            method = getattr(self._site_client(), change.kind)
            self.check(lambda: self.site.change(change, level), method, **arguments(change), consistency=level)  # noqa: B023
        if self.dice.chance(0.25):
            self._write_at_site(Operation("delete", key))

    @step("Client.get", "Client.list", when=is_cut_off, weight=3)
    def read_at_site(self) -> None:
        """Weak reads, listings and counts include the changes that wait at the site."""
        key, prefix, client, level = self.key(), self.dice.prefix(), self._site_client(), self._weak_level()

        def predict() -> Any:
            found = self.site.estimate().transact([Operation("get", key)], level)[0]
            return found and {name: found[name] for name in ("value", "content_type", "expires_in")}

        self.check(predict, client.get, key, consistency=level)
        options = draw_selection(self.dice)

        def listing() -> Any:
            return without_versions(self.site.estimate().listing(prefix, **options))

        self.check(listing, client.list, prefix, **options, consistency=level)
        self.check(lambda: len(self.site.estimate().readable(prefix)), client.count, prefix, consistency=level)

    @step("Client.get", "Client.put", when=is_cut_off, weight=1.5)
    def need_quorum_at_site(self) -> None:
        """Nothing falls back to a weaker level."""
        key, client = self.key(), self._site_client()
        calls = (
            (client.get, key, {}),
            (client.get, key, {"consistency": "weak", "r": 2}),
            (client.put, key, b"1", {}),
            (client.put, key, b"1", {"consistency": "weak", "w": 2}),
            (client.delete, key, {"consistency": "weak", "w": "all"}),
            (client.list, {"consistency": "weak", "r": 2}),
            (client.vote, key, "x", {}),
            (client.incr, key, {}),
            (client.count, {}),
            (client.txn, [kvstore.Get(key)], {}),
        )
        refusal = Refused("Unavailable", "ReadFailed", *(["NotAllowed"] if self.caller.token else []))
        if self.model.state.history_policy(key):
            refusal = Refused(*refusal.args, "BadRequest")
        for method, *given, options in self.dice.sample(calls, 3):
            result = self.call(method, *given, **options, timeout=TIMEOUT_S)
            self.compare(f"{method.__name__} without a quorum", refusal, result)
        for _ in range(2):  # The second vote arrives while the node pauses between two reads of the tokens.
            self.compare("vote with a short timeout", refusal, self.call(client.vote, key, "x", timeout=TIMEOUT_S / 10))

    @step("Session.get", when=is_cut_off, weight=2)
    def move_session_to_site(self) -> None:
        """A session that has seen a version in the majority never gets an older one."""
        key, session = self.key(), self.succeed(self.client.session, consistency="weak")
        seen = self.run_alone(self.plain_operation("get", "put", "put", key=key), session, self.dice.level())
        if seen is None or isinstance(seen, Exception) or self.site.is_waiting(key):
            return
        moved = self.succeed(self._site_client().session, session.header, consistency="weak")
        self.settle()
        if self.dice.chance(0.5):
            found = self.call(moved.get, key, timeout=TIMEOUT_S)
        else:
            found = self.call(moved.list, key, limit=1, timeout=TIMEOUT_S)
            found = found if isinstance(found, Exception) else next((each for each in found if each.key == key), None)
        if not isinstance(found, Exception):
            version = getattr(self.site.replica.state.values.get(key), "version", None)
            is_deleted = found is None and self.site.replica.written_at.get(key, 0) > self.model.written_at[key]
            is_current = is_deleted or (version and version.text and version.text >= seen.version)
            require(is_current, "a session read an older version than it had seen", (seen, found))
        self.seen["session refused at the site"] += isinstance(found, kvstore.Unavailable)

    @step(when=is_cut_off, weight=1.2, has_caller=False)
    def reconnect_site(self) -> None:
        self.settle(quiet_s=HEALING_S)
        site, dropped = self.site, self.store.metric("kvstore_dropped_changes_total")
        self.store.reconnect_site()
        if not site.has_writes:  # Its replica is still behind, which a strong read must not show.
            self.settle()
            self.check(self.model.listing, self._site_client().list, values=True)
            self.run_alone(Operation("get", self.dice.choice(KEYS)), self._site_client())
        self.settle()
        dropped += site.reconnect()
        self.store.wait_for_deliveries()
        self.site = None
        self.subject.clients.clear()
        self.note_outage()
        self.settle(HEALING_S / 2)
        self.compare("the dropped changes", int(dropped), int(self.store.metric("kvstore_dropped_changes_total")))
