"""Uses local quorums in a cluster with two sites, while more and more of its members are down."""

from contextlib import closing

from tests.specification.comparison import require
from tests.specification.machine import Machine
from tests.specification.model.quorums import local_quorum, must_see_locally
from tests.specification.rules.outages import DETECTION_S, ORDERED_S
from tests.specification.stores.targets import TwoSites

PREFIX = "local/"
KEY = f"{PREFIX}key"
LAG_S = 0.05


class LocalQuorumChecks(Machine):
    def check_local_quorums(self) -> None:
        with closing(TwoSites(self.environment)) as store:
            clients = [store.connect(endpoints=endpoint) for endpoint in store.endpoints]
            east = [index for index, site in enumerate(store.sites) if site == "east"]
            self.succeed(clients[0].set_policy, PREFIX, consistency="weak", r="local", w="local")
            with store.lagging_member(east[1], LAG_S), store.lagging_member(east[2], LAG_S):
                self._write_and_read(store, clients, east[0], range(store.size))
            for index in (*{*range(store.size)}.difference(east), east.pop()):
                store.stop_member(index)
            self.environment.sleep(DETECTION_S)
            self._write_and_read(store, clients, east[0], east)
            store.stop_member(east.pop())
            self.environment.sleep(DETECTION_S)
            for method, *arguments in ((clients[east[0]].put, KEY, b"refused"), (clients[east[0]].get, KEY)):
                error = self.call(method, *arguments)
                stated = [getattr(error, "fields", {}).get(name) for name in ("needed", "site", "policy")]
                require(stated == [2, "east", PREFIX], "a local request without its quorum was not refused", error)
            for client in clients:
                self.succeed(client.close)

    def _write_and_read(self, store: TwoSites, clients, writer: int, readers) -> None:
        site = store.sites[writer]
        here = {f"n{index}" for index in range(store.size) if store.sites[index] == site}
        for number, reader in enumerate(each for each in readers if must_see_locally(store.sites[each], site)):
            for options in ({}, {"consistency": "eventual", "w": "local"}):
                self.environment.sleep(ORDERED_S)
                value = b"%d %d" % (number, len(options))
                written = self.succeed(clients[writer].put, KEY, value, **options)
                found = self.succeed(clients[reader].get, KEY)
                for receipt in (written.receipt, found.receipt):
                    stated = receipt.site, receipt.needed, len(here.intersection(receipt.replicas)) >= receipt.needed
                    require(stated == (site, local_quorum(len(here)), True), "a local receipt differs", receipt)
                listed = [each.value for each in self.succeed(clients[reader].list, PREFIX, values=True)]
                batch = self.succeed(clients[reader].get_many, [KEY])
                shown = found.value, listed, batch[KEY].value, self.succeed(clients[reader].count, PREFIX)
                require(shown == (value, [value], value, 1), "a local read missed a local write", shown)
