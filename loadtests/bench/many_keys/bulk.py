"""Times each bulk job on kvstore and then on etcd. Both have three members and sync every write to disk."""

import asyncio
import shutil
from collections.abc import Sequence
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import click

import kvstore
from loadtests.bench.client import FILL_BATCH, VALUE, Call, call_rate, etcd_unavailable_reason, urls_of
from loadtests.bench.many_keys.jobs import TIMEOUT_S, EtcdJobs, Job, KvstoreJobs, keys_option, time_s
from loadtests.bench.systems import MeasuredSystem, start_systems
from loadtests.bench.tables import PrintRow, start_markdown

CALLERS = 64
CALLS = 10_000
"""A rate of single calls is shown as the time for this many calls, so that all rows have the same unit."""
LONGEST_TITLE = "first key after the deletion"


async def _compare(running: Sequence[MeasuredSystem], keys: int, seconds: float, print_row: PrintRow) -> None:
    def show(title: str, times_s: Sequence[float]) -> None:
        ratios = [f"{etcd_s / times_s[0]:.2f}" for etcd_s in times_s[1:]]
        print_row([title, *(f"{each_s:.3f}" for each_s in times_s), *ratios])

    async def time_jobs(title: str, jobs: Sequence[Job]) -> None:
        times_s = [await time_s(jobs[0])]
        try:
            times_s += [await time_s(job) for job in jobs[1:]]
        except click.ClickException as error:  # etcd times out when it deletes a million keys on a small machine.
            click.echo(f"etcd failed to {title}: {error}", err=True)
            print_row([title, f"{times_s[0]:.3f}", "failed", ""])
        else:
            show(title, times_s)

    async def time_calls(title: str, calls: Sequence[Call]) -> None:
        show(f"{CALLS:,} {title}", [CALLS / await call_rate(call, CALLERS, seconds) for call in calls])

    async with AsyncExitStack() as stack:
        directory = Path(stack.enter_context(TemporaryDirectory(prefix="kvstore-bench-")))
        urls = urls_of(running[0])
        client = await stack.enter_async_context(kvstore.connect(urls, timeout=TIMEOUT_S))
        stores: list[KvstoreJobs | EtcdJobs] = [KvstoreJobs(client, urls, keys)]
        for system in running[1:]:
            import aetcd  # noqa: PLC0415 - it is optional

            clients = [await stack.enter_async_context(aetcd.Client(*address)) for address in system.addresses]
            stores.append(EtcdJobs(clients, urls_of(system), keys))
        await time_jobs(f"load, {FILL_BATCH} keys a request", [store.load for store in stores])
        await asyncio.sleep(seconds)  # Both systems finish the background work of the load.
        await time_calls("single puts", [store.put for store in stores])
        await time_calls("single gets", [store.get for store in stores])
        await time_jobs("list with values", [store.list_values for store in stores])
        await time_jobs("count", [store.count for store in stores])
        await time_jobs("count again", [store.count for store in stores])
        await time_jobs("backup", [partial(store.back_up, directory) for store in stores])
        await time_jobs("delete by prefix", [store.delete for store in stores])
        await time_jobs(LONGEST_TITLE, [store.list_deleted for store in stores])


@click.command("bulk")
@keys_option(100_000)
@click.option(
    "--seconds", type=click.FloatRange(0, min_open=True), default=5.0, help="How long to make single puts and gets."
)
def command(keys: int, seconds: float) -> None:
    """Compare loading, listing, counting, backing up and deleting with etcd."""
    headings = ["work", "kvstore s"]
    caption = f"Work on {keys:,} keys of {len(VALUE)} bytes. Single calls come from {CALLERS} callers."
    if missing := etcd_unavailable_reason() or (None if shutil.which("etcdctl") else "etcdctl is not installed"):
        caption += f" {missing}, so only kvstore was measured."
    else:
        headings += ["etcd s", "ratio"]
        caption += " A ratio above 1 means that kvstore is faster."
    with start_systems("none" if missing else "etcd", 3) as running:
        asyncio.run(_compare(running, keys, seconds, start_markdown(caption, headings, [[LONGEST_TITLE]])))
