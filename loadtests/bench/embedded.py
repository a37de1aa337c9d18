"""Compares the get and put rates of `kvstore.open()` with those of diskcache: `python -m loadtests embedded`.

Both use SQLite with their default settings, on the same disk, in alternating rounds. A kvstore put is on disk when it
returns. A diskcache put is not: it uses a write-ahead log that is synced only at checkpoints.
"""

import json
import statistics
import tempfile
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass
from pathlib import Path

import click
import diskcache  # type: ignore[import-untyped]
from rich import box
from rich.console import Console
from rich.table import Table

import kvstore

THREADS = (1, 16)
KEYS = tuple(f"bench/{number:04}" for number in range(1_000))
VALUE = b"v" * 100

Call = Callable[[str], object]


@dataclass(frozen=True)
class Comparison:
    """The median rates of one call at one number of threads."""

    call: str
    threads: int
    kvstore_per_s: float
    diskcache_per_s: float

    @property
    def ratio(self) -> float:
        """The rate of kvstore divided by that of diskcache."""
        return self.kvstore_per_s / self.diskcache_per_s


def measure(
    seconds: float = 1.0, rounds: int = 3, threads: Sequence[int] = THREADS, directory: Path | None = None
) -> list[Comparison]:
    """Measure gets and puts for `seconds` per round and store, in a temporary directory inside `directory`."""
    with (
        tempfile.TemporaryDirectory(prefix="kvstore-bench-", dir=directory) as temporary,
        kvstore.open(Path(temporary, "app.db")) as db,
        diskcache.Cache(str(Path(temporary, "diskcache"))) as cache,
    ):
        db.batch([kvstore.Put(key, VALUE) for key in KEYS])
        for key in KEYS:
            cache.set(key, VALUE)
            if (found := db.get(key)) is None or found.value != VALUE or cache.get(key) != VALUE:
                raise RuntimeError(f"The key {key} was not stored, so the gets would measure nothing.")
        calls: dict[str, tuple[Call, Call]] = {
            "get": (db.get, cache.get),
            "put": (lambda key: db.put(key, VALUE), lambda key: cache.set(key, VALUE)),
        }
        comparisons = []
        for name, sides in calls.items():
            for count in threads:
                rates = [[_rate(call, count, seconds) for call in sides] for _ in range(rounds)]
                ours, theirs = map(statistics.median, zip(*rates, strict=True))
                comparisons.append(Comparison(name, count, ours, theirs))
        return comparisons


def _rate(call: Call, threads: int, seconds: float) -> float:
    """Return the calls per second that the threads complete together. An error in any call ends the benchmark."""
    started_s: list[float] = []
    start = threading.Barrier(threads, action=lambda: started_s.append(time.perf_counter()))

    def run(thread: int) -> int:
        first = thread * len(KEYS) // threads
        done = 0
        start.wait()
        deadline_s = started_s[0] + seconds
        while not done or time.perf_counter() < deadline_s:
            call(KEYS[(first + done) % len(KEYS)])
            done += 1
        return done

    with ThreadPoolExecutor(threads) as pool:
        total = sum(pool.map(run, range(threads)))
        return total / (time.perf_counter() - started_s[0])


def table(comparisons: Sequence[Comparison]) -> Table:
    """Return the results as a table for a console."""
    shown = Table("call", box=box.MARKDOWN, caption="Only kvstore syncs each put to disk before it returns.")
    for heading in ("threads", "kvstore/s", "diskcache/s", "ratio"):
        shown.add_column(heading, justify="right")
    for comparison in comparisons:
        rates = f"{comparison.kvstore_per_s:,.0f}", f"{comparison.diskcache_per_s:,.0f}"
        shown.add_row(comparison.call, str(comparison.threads), *rates, f"{comparison.ratio:.2f}")
    return shown


@click.command()
@click.option(
    "--seconds",
    type=click.FloatRange(0, min_open=True),
    default=1.0,
    show_default=True,
    help="The duration of a round.",
)
@click.option(
    "--rounds",
    type=click.IntRange(1),
    default=3,
    show_default=True,
    help="The number of rounds. The medians are shown.",
)
@click.option(
    "--directory",
    type=click.Path(exists=True, file_okay=False, writable=True, path_type=Path),
    help="A directory on the disk to measure. The default is the system's temporary directory.",
)
@click.option("--json", "as_json", is_flag=True, help="Print JSON instead of a table.")
def main(seconds: float, rounds: int, directory: Path | None, as_json: bool) -> None:
    """Compare the get and put rates of kvstore.open() with those of diskcache, at 1 and 16 threads."""
    comparisons = measure(seconds, rounds, directory=directory)
    if as_json:
        click.echo(json.dumps([{**asdict(comparison), "ratio": comparison.ratio} for comparison in comparisons]))
    else:
        Console().print(table(comparisons))
