"""Open a page in a headless Chromium that can reach only this machine."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

CHROMIUM = next(filter(None, map(shutil.which, ("chromium", "chromium-browser", "google-chrome"))), None)
needs_chromium = pytest.mark.skipif(CHROMIUM is None, reason="Chromium is not installed (apt-get install chromium)")

FLAGS = (
    *("--headless", "--disable-gpu", "--no-first-run", "--no-proxy-server", "--disable-background-networking"),
    "--host-resolver-rules=MAP *.test 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
    *(["--no-sandbox"] if os.geteuid() == 0 else []),
)


@contextmanager
def browsing(url: str, profile: Path) -> Iterator[None]:
    """Keep the URL open in Chromium for the duration of the block. Host names under .test resolve to 127.0.0.1."""
    with subprocess.Popen([str(CHROMIUM), *FLAGS, f"--user-data-dir={profile}", url], process_group=0) as browser:
        try:
            yield
        finally:
            os.killpg(browser.pid, signal.SIGKILL)
