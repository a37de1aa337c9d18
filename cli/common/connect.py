"""Opens the cluster, engine or file that the user selected, and runs a command's asynchronous work against it."""

import os
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import click

from kvstore.api.failures.connection_problems import combined_problem_fields
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.signals import run, track_change
from kvstore.errors import NoNodeReachable, ReadTimedOut

if TYPE_CHECKING:  # Importing the client takes 0.2 s, and `serve` and `--help` do not need it.
    from kvstore.backends.cluster.nodes import Nodes
    from kvstore.backends.store import Store
    from kvstore.client.async_client import AsyncClient
    from kvstore.values import Consistency


def with_nodes[Result](
    options: CliOptions, work: Callable[[Nodes], Awaitable[Result]], *, is_bulk: bool = False
) -> Result:
    """Run `work` with an HTTP client for the cluster on a new event loop, and return its result.

    A node that fails is not tried again, so that the user sees an error immediately and can decide whether to retry.
    With `is_bulk`, the client is a BulkNodes.
    """
    from kvstore.backends.cluster.bulk_nodes import BulkNodes  # noqa: PLC0415
    from kvstore.backends.cluster.nodes import Nodes  # noqa: PLC0415

    async def session() -> Result:
        async with (BulkNodes if is_bulk else Nodes)(options.endpoints, options.credentials, retry=False) as nodes:
            with no_response_as_unreachable():
                return await work(nodes)

    return run(session())


@contextmanager
def no_response_as_unreachable() -> Iterator[None]:
    """Turn a read timeout into NoNodeReachable if no node responded at all.

    The command then exits with the code for "no node reachable".
    """
    try:
        yield
    except ReadTimedOut as error:
        if "tried" in error.fields:
            raise NoNodeReachable(error.detail, **combined_problem_fields([error])) from error
        raise


def with_store[Result](
    options: CliOptions, work: Callable[[Store], Awaitable[Result]], change: str = "", **store_options: bool
) -> Result:
    """Open the selected cluster, engine or file as a Store, run `work` on a new event loop, and return its result.

    `change` describes a write, as for `track_change()`. Without it, a missing store file is not created.
    `store_options` are those of `create_store()`.
    """

    async def session(store: Store) -> Result:
        await store.open()
        try:
            return await track_change(change, work(store))
        finally:
            await store.close()

    with nullcontext(options) if change else without_creating_file(options) as selected:
        return run(session(create_store(selected, **store_options)))


def with_client[Result](
    options: CliOptions, work: Callable[[AsyncClient], Awaitable[Result]], change: str = ""
) -> Result:
    """Run `work` with a client, for the methods that a Store lacks. `change` is as for `with_store()`."""

    async def session(selected: CliOptions) -> Result:
        async with create_client(selected, retry=False) as client:
            return await track_change(change, work(client))

    with no_response_as_unreachable(), nullcontext(options) if change else without_creating_file(options) as selected:
        return run(session(selected))


@contextmanager
def without_creating_file(options: CliOptions) -> Iterator[CliOptions]:
    """Yield options for a read-only command, which must not create a missing store file.

    If the selected file does not exist, the yielded options point to an empty temporary store, which is removed
    afterwards.
    """
    file = options.chosen_file()
    if file is None or not _would_be_created(file):
        yield options
        return
    import tempfile  # noqa: PLC0415 - commands for nodes start faster without it

    with tempfile.TemporaryDirectory(prefix="kvstore-") as directory:
        yield replace(options, address=f"file:{directory}/empty.db", file=None)


def _would_be_created(file: str) -> bool:
    """Return whether opening an embedded store at `file` would create the file.

    The result is False if creating it would fail, so that the caller opens the store and gets the real error.
    """
    from kvstore.storage.filesystem_check import network_file_system_of  # noqa: PLC0415

    path = os.path.realpath(file)
    try:
        os.stat(path)
    except FileNotFoundError:
        return file != ":memory:" and os.access(os.path.dirname(path), os.W_OK) and network_file_system_of(path) is None
    except OSError:
        pass
    return False


def create_client(options: CliOptions, consistency: Consistency | None = None, **store_options: Any) -> AsyncClient:
    """Return a client for the Store that `create_store()` returns, with a default consistency level."""
    from kvstore.client.async_client import AsyncClient  # noqa: PLC0415

    return AsyncClient(create_store(options, **store_options), consistency=consistency)


def create_tool_client(options: CliOptions, consistency: Consistency | None, **store_options: Any) -> AsyncClient:
    """Return a client like `create_client()`, whose reads do not take their `r` from the policies of prefixes."""
    client = create_client(options, consistency, **store_options)
    client._ignore_policy_r()  # noqa: SLF001 - applications must follow the policies
    return client


def create_store(options: CliOptions, *, routing: bool = False, **store_options: Any) -> Store:
    """Return the Store that `options` select, without opening it. Raises UsageError for an invalid address.

    `store_options` go to `store_for_address()`. By default, requests are not routed directly to a key's replicas,
    because fetching the routing table only pays off for many requests.
    """
    from kvstore.client.stores import store_for_address  # noqa: PLC0415

    file = options.chosen_file()
    if file is None:
        with options.address_errors_as_usage():
            return store_for_address(options.address, options.credentials, routing=routing, **store_options)
    from kvstore.backends.file.store import FileStore  # noqa: PLC0415
    from kvstore.backends.store import TIMEOUT_S  # noqa: PLC0415

    try:
        return FileStore(file, timeout_s=store_options.get("timeout_s", TIMEOUT_S))
    except ValueError as error:
        raise click.UsageError(f"Invalid value for --file: {error}") from error
