"""Runs a command's work with the Python client, for the methods that a Store does not have."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from typing import TYPE_CHECKING, TypeVar

from kvstore.cli.common.connect import create_store, no_response_as_unreachable, without_creating_file
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.signals import run, track_change

if TYPE_CHECKING:
    from kvstore.client.async_client import AsyncClient

Result = TypeVar("Result")


def with_client(options: CliOptions, work: Callable[[AsyncClient], Awaitable[Result]], change: str = "") -> Result:
    """Run `work` with a client of the selected store. `change` describes a write, as for `run_request()`."""
    from kvstore.client.async_client import AsyncClient  # noqa: PLC0415 - the client is slow to import

    async def session(selected: CliOptions) -> Result:
        async with AsyncClient(create_store(selected, retry=False)) as client:
            return await (track_change(change, work(client)) if change else work(client))

    with no_response_as_unreachable(), nullcontext(options) if change else without_creating_file(options) as selected:
        return run(session(selected))
