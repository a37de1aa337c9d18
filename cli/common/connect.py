"""Opens the nodes, engine or file that a command has chosen, and runs its work there."""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from typing import TYPE_CHECKING, Any, TypeVar

import click

from kvstore.api.connection_problems import combined_problem_fields
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.signals import run
from kvstore.errors import NoNodeReachable, ReadTimedOut

if TYPE_CHECKING:  # the client costs a fifth of a second, and `serve` and `--help` need none
    from kvstore.backends.cluster.nodes import Nodes
    from kvstore.backends.store import Store

Result = TypeVar("Result")


def with_nodes(options: CliOptions, work: Callable[[Nodes], Awaitable[Result]]) -> Result:
    """What `work` returns, run to its end on an event loop of its own. Raises what it raises.

    Each node is asked once: a person is told at once what is wrong, and may try again.
    """
    from kvstore.backends.cluster.nodes import Nodes  # noqa: PLC0415

    async def session() -> Result:
        async with Nodes(options.endpoints, options.credentials, is_patient=False) as nodes:
            with no_response_as_unreachable():
                return await work(nodes)

    return run(session())


@contextmanager
def no_response_as_unreachable() -> Iterator[None]:
    """A read that no node said a word to is told as such."""
    try:
        yield
    except ReadTimedOut as error:
        if "tried" in error.fields:
            raise NoNodeReachable(error.detail, **combined_problem_fields([error])) from error
        raise


def with_store(
    options: CliOptions,
    work: Callable[[Store], Awaitable[Result]],
    *,
    retry: bool = True,
    read_only: bool = False,
) -> Result:
    """The same with a store: nodes, an engine or a file."""

    async def session(store: Store) -> Result:
        await store.open()
        try:
            return await work(store)
        finally:
            await store.close()

    with without_creating_file(options) if read_only else nullcontext(options) as effective_options:
        return run(session(create_store(effective_options, is_patient=retry)))


@contextmanager
def without_creating_file(options: CliOptions) -> Iterator[CliOptions]:
    """Choices that make no file: in place of one that would be new, an empty one is read, and removed."""
    file = options.chosen_file()
    if file is None or not _would_be_created(file):
        yield options
        return
    import tempfile  # noqa: PLC0415 - commands for nodes start faster without it

    with tempfile.TemporaryDirectory(prefix="kvstore-") as directory:
        yield replace(options, address=f"file:{directory}/empty.db", file=None)


def _would_be_created(file: str) -> bool:
    """False, too, where it can't be: the store says why."""
    from kvstore.storage.shared_file.filesystem_check import network_file_system_of  # noqa: PLC0415

    path = os.path.realpath(file)
    try:
        os.stat(path)
    except FileNotFoundError:
        return file != ":memory:" and os.access(os.path.dirname(path), os.W_OK) and network_file_system_of(path) is None
    except OSError:
        pass
    return False


def create_store(options: CliOptions, *, routing: bool = False, **store_options: Any) -> Store:
    """The store of these choices, not yet open. how: see store_at(); routing pays for many requests only.

    Raises UsageError.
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
        raise click.UsageError(f"--file: {error}") from error
