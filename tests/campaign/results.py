"""Keeps the output of each finished step in `.campaign/REVISION/STEP.VERDICT.log`. The file's name is the result."""

import fcntl
import hashlib
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from enum import StrEnum, auto
from pathlib import Path

DIRECTORY = ".campaign"
REVISIONS_KEPT = 5
"""More than one is kept, so that a short run on an experiment does not discard hours of results."""
UNVERSIONED = "unversioned"


class CampaignError(Exception):
    """The campaign cannot start or go on."""


class Verdict(StrEnum):
    PASSED = auto()
    VIOLATED = auto()
    FAILED = auto()


def revision_of(checkout: Path) -> str:
    """Return the commit, followed by a hash of any uncommitted changes. Of untracked files, only code counts."""

    def git(*arguments: str) -> bytes:
        return subprocess.run(["git", *arguments], cwd=checkout, capture_output=True, check=True).stdout

    if not (checkout / ".git").exists():
        return UNVERSIONED
    commit = git("rev-parse", "HEAD").decode()[:12]
    changes = git("diff", "--binary", "--no-ext-diff", "HEAD")
    for name in git("ls-files", "-z", "--others", "--exclude-standard", "*.py", "*.toml").split(b"\0")[:-1]:
        changes += name + (checkout / name.decode()).read_bytes()
    return f"{commit}-changed-{hashlib.sha256(changes).hexdigest()[:12]}" if changes else commit


class Results:
    """The results for the revision that the checkout has now."""

    def __init__(self, checkout: Path) -> None:
        self.checkout = checkout
        self.revision = revision_of(checkout)
        self.directory = checkout / DIRECTORY / self.revision

    def log(self, step: str, verdict: Verdict | None) -> Path:
        return self.directory / f"{step}.{verdict or 'unfinished'}.log"

    def verdict(self, step: str) -> Verdict | None:
        return next((verdict for verdict in Verdict if self.log(step, verdict).exists()), None)

    def record(self, step: str, verdict: Verdict) -> None:
        if revision_of(self.checkout) != self.revision:
            raise CampaignError(f"The code has changed during the run. Go back to {self.revision} to continue.")
        self.log(step, None).rename(self.log(step, verdict))


@contextmanager
def open_results(checkout: Path) -> Iterator[Results]:
    """Lock the results against another run, and delete those of old revisions."""
    results = Results(checkout)
    root = results.directory.parent
    root.mkdir(exist_ok=True)
    with (root / "lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise CampaignError("Another campaign or suite is running in this checkout.") from None
        shutil.rmtree(root / UNVERSIONED, ignore_errors=True)  # Without Git, nothing shows that the code is the same.
        others = [path for path in root.iterdir() if path.is_dir() and path != results.directory]
        for old in sorted(others, key=lambda path: path.stat().st_mtime, reverse=True)[REVISIONS_KEPT - 1 :]:
            shutil.rmtree(old)
        results.directory.mkdir(exist_ok=True)
        yield results
