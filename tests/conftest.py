"""Pytest settings that apply to all tests."""

import fcntl
import gc
import os
import signal
import sys
from collections.abc import Iterator

import pytest
from hypothesis import HealthCheck, settings

GC_ALLOCATIONS = 20_000
"""The number of new objects between two garbage collections. Python's default is 700."""
MEMORY_FILE_SYSTEM = "/dev/shm"
TEMPORARY_BYTES = 6 << 30
"""The free space that the tests' temporary directories need, with a margin."""
EXTENDED_DIRECTORIES = ("consul/differential", "consul/programs", "deploy", "docker", "loadtests")
"""The directories under e2e/ that test benchmarks, outside programs and deployments. `make test` leaves them out."""

# No test may fail because the machine is slow, and every run draws the same examples.
settings.register_profile(
    "untimed",
    deadline=None,
    derandomize=True,
    suppress_health_check=[HealthCheck.too_slow, HealthCheck.function_scoped_fixture],
)
settings.register_profile("quick", settings.get_profile("untimed"), max_examples=40)

# The tests start hundreds of processes, and without cached bytecode each would compile the project again.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False

for ignored in (signal.SIGINT, signal.SIGHUP):
    # Under nohup or as a background job, pytest starts with these signals ignored. Child processes would inherit that,
    # and a test of Ctrl-C would wait forever.
    if signal.getsignal(ignored) == signal.SIG_IGN:
        signal.signal(ignored, signal.default_int_handler if ignored == signal.SIGINT else signal.SIG_DFL)


def _can_hold_temporary_files(directory: str) -> bool:
    if not os.access(directory, os.W_OK):
        return False
    disk = os.statvfs(directory)
    return disk.f_bavail * disk.f_frsize >= TEMPORARY_BYTES and not disk.f_flag & os.ST_NOEXEC


# Syncing files to a disk takes a sixth of the tests' processor time. `make test-all` sets TMPDIR, and so uses the disk.
if "TMPDIR" not in os.environ and _can_hold_temporary_files(MEMORY_FILE_SYSTEM):
    os.environ.setdefault("PYTEST_DEBUG_TEMPROOT", MEMORY_FILE_SYSTEM)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--store", metavar="ADDRESS", help="run tests/contracts/stores against this empty store")


def pytest_configure(config: pytest.Config) -> None:
    settings.load_profile("quick" if "not extended" in config.option.markexpr else "untimed")


def pytest_sessionstart() -> None:
    gc.set_threshold(GC_ALLOCATIONS)


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Iterator[None]:
    """Keep the garbage collector from scanning the collected tests and imported modules again and again.

    The simulator and the in-process clusters allocate so many objects that these scans take a large part of their time.
    """
    gc.disable()
    try:
        return (yield)
    finally:
        gc.collect()
        gc.freeze()
        gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector) -> Iterator[None]:
    """Let one worker at a time import a test module. In a new clone, the others then reuse its bytecode."""
    if not isinstance(collector, pytest.Module):
        return (yield)
    with collector.path.open("rb") as source:
        fcntl.flock(source, fcntl.LOCK_EX)
        return (yield)


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    prefixes = tuple(f"tests/e2e/{directory}/" for directory in EXTENDED_DIRECTORIES)
    for item in items:
        if item.nodeid.startswith(prefixes) or _is_on_the_fallback_loop(item) or _is_on_another_store(item):
            item.add_marker(pytest.mark.extended)


def _is_on_another_store(item: pytest.Item) -> bool:
    """Return True for the cases of a test marked with `quick_on` that do not use the store that it names."""
    mark = item.get_closest_marker("quick_on")
    return mark is not None and mark.args[0] not in item.callspec.params.values()


def _is_on_the_fallback_loop(item: pytest.Item) -> bool:
    """Nodes run on uvloop, so of a test that runs on both event loops, `make test` keeps only that case."""
    return getattr(getattr(item, "module", None), "BOTH_LOOPS", False) and "[asyncio" in item.name
