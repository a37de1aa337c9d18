"""Tests of a node's log format, and that logs contain no secrets or forged lines."""

import json
import subprocess
import sys

import pytest

from tests.support.tiers import quick_first

SCRIPT = """
import logging, structlog
from pathlib import Path
from kvstore.process.redaction import redact_key
from kvstore.server import logs
from kvstore.server.config.node_config import HostPort, NodeConfig
config = NodeConfig(name="n1", data=Path("d"), http=HostPort("localhost", 1), peer=HostPort("localhost", 2), members=(),
                    cluster_secret=b"sesame-open-sesame", log_level="{level}", log_format="{log_format}")
logs.configure(config)
log = structlog.get_logger()
log.debug("quiet")
log.info("started", config=str(config), key=redact_key(b"a\\n{{}}/", [b"a\\n{{}}/"]))
logging.getLogger("aiohttp.server").warning("from a library")
def divide(token):
    return 1 / 0
try:
    divide("secret" + "-argument")
except ZeroDivisionError:
    log.exception("failed")
"""


def test_log_write_failure_does_not_stop_the_process() -> None:
    """Every write to /dev/full fails with ENOSPC."""
    script = SCRIPT.format(level="debug", log_format="json") + "\nprint('finished', flush=True)"
    with open("/dev/full", "w") as full:
        result = subprocess.run([sys.executable, "-c", script], stdout=subprocess.PIPE, stderr=full, check=False)
    assert result.stdout == b"finished\n"


FLOOD = """
for number in range(3000):
    log.info("flood", number=number, padding="x" * 1000)
print(logs.lost_lines(), flush=True)
input()
"""


@pytest.mark.parametrize(
    "setup", quick_first(1, ["", "import os; os.set_blocking(2, False)"]), ids=["blocking", "non-blocking"]
)
def test_lines_that_an_unread_pipe_cannot_take_are_dropped_and_reported_in_place(setup: str) -> None:
    command = [sys.executable, "-c", setup + SCRIPT.format(level="info", log_format="json") + FLOOD]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, text=True) as process:
        lost = int(process.stdout.readline())
        _, log = process.communicate("\n")
    expected = reported = 0
    for event in map(json.loads, log.splitlines()[3:]):
        assert event["node"] == "n1"
        if event["event"] == "flood":
            assert event["number"] == expected
        expected += event.get("lines", 1)
        reported += event.get("lines", 0)
    assert expected == 3000
    assert reported == lost > 0


REPEATED_ERRORS = """
import time
from kvstore.storage.io_errors import log_failed_read
for now_s in [0] * 500 + [10, 10]:
    time.monotonic = lambda: now_s
    log.error("cannot read records from disk", error="malformed")
    log_failed_read("kvstore.db", OSError("malformed"))
"""


def test_each_repeated_error_is_logged_twenty_times_in_ten_seconds_and_the_rest_is_counted() -> None:
    events = [json.loads(line) for line in run_script("info", "json", REPEATED_ERRORS).stderr.splitlines()]
    for message in ("cannot read records", "Disk error"):
        assert [event.get("more") for event in events if message in event["event"]] == [*[None] * 20, 480, None]


def run_script(level: str, log_format: str, ending: str = "") -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-c", SCRIPT.format(level=level, log_format=log_format) + ending]
    return subprocess.run(command, capture_output=True, text=True, check=True)


def json_events(level: str) -> tuple[str, list[dict[str, str]]]:
    """Run the logging script and return its stdout and its parsed log events."""
    result = run_script(level, "auto")
    return result.stdout, [json.loads(line) for line in result.stderr.splitlines()]


def test_piped_logs_are_one_json_object_per_line_on_stderr() -> None:
    stdout, events = json_events("info")
    assert stdout == ""
    assert [event["event"] for event in events] == ["started", "from a library", "failed"]
    assert {event["node"] for event in events if event["event"] != "from a library"} == {"n1"}
    assert [event["level"] for event in events] == ["info", "warning", "error"]
    assert "ZeroDivisionError" in events[2]["exception"]
    assert events[0]["key"] == "a\\n{}/"
    assert "sesame" not in json.dumps(events)


@pytest.mark.parametrize("log_format", quick_first(1, ["json", "console"]))
def test_tracebacks_show_no_variables(log_format: str) -> None:
    shown = run_script("info", log_format).stderr
    assert "ZeroDivisionError" in shown
    assert "secret-argument" not in shown
    assert "Warning" not in shown


def test_log_level_filters_events() -> None:
    assert json_events("debug")[1][0]["event"] == "quiet"
    assert [event["event"] for event in json_events("error")[1]] == ["failed"]


QUOTED_KEYS = """
import asyncio
from kvstore.process.redaction import key_for_error
key = b"sessions/" + b"cookie"[::-1]
log.error("cannot read", error=key_for_error(key))
async def main():
    asyncio.get_running_loop().call_soon({}.pop, key)
    await asyncio.sleep(0)
    try:
        {}[key]
    except KeyError as error:
        log.exception("request failed")
        raise ExceptionGroup("stopped", [ValueError(key, 1)]) from error
asyncio.run(main())
"""


def test_errors_and_tracebacks_show_no_keys() -> None:
    script = SCRIPT.format(level="info", log_format="json") + QUOTED_KEYS
    shown = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=False).stderr
    assert (shown.count("KeyError: [redacted]"), shown.count("ValueError: ([redacted]")) == (3, 1)
    assert "eikooc" not in shown
