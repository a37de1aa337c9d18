"""Finds the keys that a load test needs, and loads them with a progress display."""

import argparse
import asyncio
from collections.abc import Iterable, Sequence

import click

from kvstore.cli.commands.loadtest.workload_options import FLAGS, KEY_COUNT, VALUE_SIZE
from kvstore.cli.common.errors import CommandFailed, ExitCode
from kvstore.cli.common.terminal.output import note
from kvstore.cli.common.terminal.progress import ProgressDisplay
from kvstore.errors import BadRequest, KvstoreError
from kvstore.loadtest.own_keys import Target
from kvstore.loadtest.preload import check_workload, load_keys
from kvstore.loadtest.request_names import MIX_KEYS, MIX_VALUE_BYTES, REQUESTS_BY_USER
from kvstore.loadtest.workload import Workload
from kvstore.tools.errors import describe_error


def check_workload_applies(workload: Workload, *, is_cluster: bool) -> None:
    """Raise UsageError if the store would ignore an option."""
    for field in ("consistency", "r", "w", "max_staleness_s"):
        if not is_cluster and getattr(workload, field) not in (None, "strong"):
            raise click.UsageError(
                f"Not supported: {FLAGS[field]} needs a kvstore cluster, because a local file and etcd are always "
                "strong. Give the addresses of nodes, or use --local."
            )


def load_workload(target: Target, workload: Workload, description: str | None = None) -> None:
    """Check that the store accepts the workload's requests, and load its keys."""
    note(description or workload.description)
    try:
        asyncio.run(check_workload(target, workload))
    except KvstoreError as error:
        code = ExitCode.USAGE if isinstance(error, BadRequest) else ExitCode.UNEXPECTED
        raise CommandFailed(f"Cannot run this workload. {describe_error(error)}", code) from None
    _load(target, workload.loaded_keys(target.prefix), workload.keys, workload.value_bytes)


def load_default_mix(target: Target, arguments: Sequence[str]) -> None:
    """Load the keys of ReadMostlyUser. Locust's arguments can set their number and size, or leave that user out."""
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    parser.add_argument("--keys", nargs="?", default=MIX_KEYS, const="")
    parser.add_argument("--value-bytes", nargs="?", default=MIX_VALUE_BYTES, const="")
    sizes, others = parser.parse_known_args(arguments)
    try:
        count, value_bytes = KEY_COUNT(sizes.keys), VALUE_SIZE(sizes.value_bytes)
    except click.BadParameter as error:
        raise click.BadParameter(error.message, param_hint="--keys or --value-bytes after --") from None
    if "ReadMostlyUser" in others or REQUESTS_BY_USER.keys().isdisjoint(others):
        _load(target, (f"{target.prefix}ReadMostlyUser/{number}" for number in range(count)), count, value_bytes)


def _load(target: Target, keys: Iterable[str], count: int, value_bytes: int) -> None:
    with ProgressDisplay("loading", "keys") as progress:
        progress.start(count)
        try:
            asyncio.run(load_keys(target, keys, value_bytes, progress))
        except KvstoreError as error:
            done = f"{progress.done:,} of {count:,}"
            raise CommandFailed(f"Cannot load the keys: {done} were written. {describe_error(error)}") from None
