"""Real nodes in virtual time, with an operator and one application that has its own access token."""

import asyncio
from collections.abc import Callable
from typing import Any

import aiohttp

import kvstore
from kvstore.api.paths import TOKENS
from tests.specification.stores.targets import ROOT_TOKEN, Cluster

PERMISSIONS = ("read:", "write:", "lock:", "admin:")
RECOVERY_S = 70.0
"""Work must resume within this time, which includes one full sweep of the Consul gateway."""
POLL_S = 0.1


class Deployment:
    def __init__(self, store: Cluster, rate_per_s: int | None) -> None:
        self.store = store
        self.environment = environment = store.environment
        self.run, self.sleep = environment.run, environment.sleep
        self.operator = store.connect()
        self.token_file = environment.new_path(".token")
        rate = {"rate": f"{rate_per_s}/s"} if rate_per_s else {}
        self.give_secret(self.run(self.token_request("POST", "", name="app", allow=PERMISSIONS, **rate)))

    def connect(self, **options: Any) -> kvstore.AsyncClient:
        """Return a new client of the application."""
        client = kvstore.connect_async(self.store.address, token_file=self.token_file, **options)
        self.environment.callback(lambda: self.run(client.close()))
        return client

    def give_secret(self, token: dict[str, Any]) -> None:
        self.secret = token["token"]
        (path := self.environment.new_path()).write_text(self.secret)
        path.replace(self.token_file)

    async def token_request(self, method: str, path: str, **body: Any) -> dict[str, Any]:
        url, headers = self.store.endpoints[0] + TOKENS + path, {"Authorization": f"Bearer {ROOT_TOKEN}"}
        async with aiohttp.request(method, url, json=body, headers=headers) as response:
            assert response.ok, await response.text()
            return await response.json()

    def delay_responses(self, delay_s: float) -> None:
        """Make the application's requests slow, so that a refusal has time to begin between two of them."""
        loop = self.environment.loop
        write = loop.write_or_lose

        def write_and_pause(transport: asyncio.Transport, data: bytes) -> None:
            write(transport, data)
            if self.secret.encode() in bytes(data):
                transport.pause_reading()
                loop.call_later(delay_s, transport.resume_reading)

        loop.write_or_lose = write_and_pause

    def wait_until(self, holds: Callable[[], object]) -> None:
        deadline_s = self.environment.now() + RECOVERY_S
        while not holds():
            assert self.environment.now() < deadline_s, "The work has not resumed."
            self.sleep(POLL_S)
