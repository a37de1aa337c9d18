"""Open a page in a headless Chromium that can reach only this machine."""

import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.requirements import require_program

DISABLED_FEATURES = (
    # These render the browser's own interface and spare pages, which takes two thirds of the time to open a window.
    *("InitialWebUI", "PreloadTopChromeWebUI", "SpareRendererForSitePerProcess", "WebUIOmniboxAimPopup"),
    *("WebUIOmniboxFullPopup", "WebUIOmniboxPopup", "WebUIReloadButton"),
    # Playwright disables these too, but this list replaces its own.
    *("AimEnabled", "AvoidUnnecessaryBeforeUnloadCheckSync", "DestroyProfileOnBrowserClose", "HttpsUpgrades"),
    *("LensOverlay", "MediaRouter", "NetworkTimeServiceQuerying", "OptimizationHints", "PaintHolding"),
    "PreconnectToSearch",
)
FLAGS = (
    *("--headless", "--disable-gpu", "--no-first-run", "--no-proxy-server", "--disable-background-networking"),
    f"--disable-features={','.join(DISABLED_FEATURES)}",
    "--host-resolver-rules=MAP *.test 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
    *(["--no-sandbox"] if os.geteuid() == 0 else []),
)


def require_chromium() -> str:
    return require_program("chromium", "chromium-browser", "google-chrome")


@contextmanager
def browsing(url: str, profile: Path) -> Iterator[None]:
    """Keep the URL open in Chromium for the duration of the block. Host names under .test resolve to 127.0.0.1."""
    with subprocess.Popen([require_chromium(), *FLAGS, f"--user-data-dir={profile}", url], process_group=0) as browser:
        try:
            yield
        finally:
            os.killpg(browser.pid, signal.SIGKILL)
