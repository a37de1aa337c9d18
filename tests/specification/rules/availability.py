"""The rule for the check that says whether all keys are served, and whether members may stop."""

from contextlib import closing
from http import HTTPStatus

import aiohttp

from tests.specification.machine import step
from tests.specification.rules.outages import DETECTION_S
from tests.specification.rules.writes import WriteRules
from tests.specification.stores.targets import Target


async def _check_health(store: Target, query: str) -> int:
    url, headers = f"{store.endpoints[0]}/v1/cluster/health?{query}", {"Authorization": f"Bearer {store.token}"}
    async with aiohttp.request("GET", url, headers=headers) as response:
        return response.status


class AvailabilityRules(WriteRules):
    @step(when=lambda self: self.store.can_cut_off, weight=0.7, has_caller=False)
    def ask_before_stopping_nodes(self) -> None:
        """One of three members may stop. A second may not, even before the heartbeats have missed the first."""
        first, second = self.dice.sample((1, 2), 2)
        with closing(type(self.store)(self.environment)) as store:

            def expect(status: HTTPStatus, query: str = "") -> None:
                found = self.environment.run(_check_health(store, query))
                self.compare(f"the health check {query!r}", int(status), found)

            self.environment.sleep(DETECTION_S)
            expect(HTTPStatus.OK, f"without=n{first}")
            expect(HTTPStatus.SERVICE_UNAVAILABLE, f"without=n{first},n{second}")
            self.environment.run(store.stop_node(first))
            expect(HTTPStatus.SERVICE_UNAVAILABLE, f"without=n{second}")
            expect(HTTPStatus.OK, f"without=n{first}")
            expect(HTTPStatus.OK)
            self.environment.run(store.stop_node(second))
            self.environment.sleep(DETECTION_S)
            expect(HTTPStatus.SERVICE_UNAVAILABLE)
