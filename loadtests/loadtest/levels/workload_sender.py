"""Sends the user's workload with each choice, between the probes for stale reads."""

import time
from collections.abc import Sequence

from msgspec.structs import replace

from kvstore.client.async_client import AsyncClient
from kvstore.loadtest.levels.choices import Choice
from kvstore.loadtest.levels.requests import Requests
from kvstore.loadtest.levels.samples import ChoiceSamples
from kvstore.loadtest.workload import OperationChooser, Workload, key_name

REQUESTS_PER_PROBE = 4
"""With the defaults, each choice then gets about 200 writes from a workload with 95% reads."""


class WorkloadSender:
    """Divides the loaded keys among the choices, because a write at one level slows the next request at another."""

    def __init__(self, workload: Workload, choices: Sequence[Choice], prefix: str) -> None:
        self._keys = workload.keys
        self._choices = choices
        self._prefix = prefix
        self._chooser = OperationChooser(replace(workload, keys=max(1, workload.keys // len(choices))), prefix)

    async def send(self, client: AsyncClient, choice: Choice, samples: ChoiceSamples) -> None:
        """Send a few requests, and record their latencies. Raises KvstoreError."""
        requests = Requests(choice)
        for _ in range(REQUESTS_PER_PROBE):
            operation = self._chooser.choose()
            number = operation.number * len(self._choices) + self._choices.index(choice)
            key = key_name(self._prefix, number % self._keys)
            value = None if operation.kind == "read" else self._chooser.value()
            began_s = time.perf_counter()
            await (requests.get(client, key) if value is None else requests.put(client, key, value))
            times_ms = samples.workload_read_ms if value is None else samples.workload_write_ms
            times_ms.append(1000 * (time.perf_counter() - began_s))
