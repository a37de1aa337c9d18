"""Prints the path of the Python interpreter with which the Makefile creates the virtual environment.

A node spends most of its time in the interpreter, and one build of a Python version can be 50% faster than another:
distributions use profile-guided optimisation, while tools that compile Python locally often do not. So this script
chooses another build of the same minor version if that build is clearly faster than the one that runs the script. It
uses only the standard library, because no environment exists yet.
"""

from __future__ import annotations

import os
import subprocess
import sys
import sysconfig
from statistics import median
from time import process_time

FASTER_RATIO = 0.92
"""Another interpreter is chosen only if it needs less than this fraction of the time. A smaller gain may be noise."""
SYSTEM_DIRECTORIES = ("/usr/bin", "/usr/local/bin", "/opt/homebrew/bin")
"""The directories that are searched for interpreters in addition to PATH."""
TIMEOUT_S = 20.0
SQLITE_MIN = (3, 34)
"""The oldest SQLite version that a node accepts."""
PASSES = 11
"""The interpreters take turns this often, because the speed of a shared machine changes from moment to moment."""
ROUNDS = 6
CALLS = 10_000


class _Counter:
    __slots__ = ("count",)

    def __init__(self, count: int) -> None:
        self.count = count

    def plus(self, by: int) -> int:
        return self.count + by


def _work() -> None:
    seen: dict[int, tuple[int, int]] = {}
    for number in range(CALLS):
        counter = _Counter(number)
        seen[number & 255] = (counter.plus(1), number)


def benchmark_s() -> float:
    """Return the best CPU time of several rounds of a small benchmark of calls, attributes, tuples and a dict."""
    best = float("inf")
    for _ in range(ROUNDS):
        began = process_time()
        _work()
        best = min(best, process_time() - began)
    return best


def abi_tag() -> str:
    """Return this interpreter's version, ABI and platform. Interpreters with the same tag can use the same packages.

    Raises ImportError if the interpreter lacks ssl, venv or a recent enough SQLite.
    """
    import ssl, sqlite3, venv  # noqa: E401, F401, I001, PLC0415

    if sqlite3.sqlite_version_info < SQLITE_MIN:
        raise ImportError(f"SQLite {sqlite3.sqlite_version}")
    return f"{sysconfig.get_config_var('SOABI')} {sys.platform}"


def other_interpreters() -> list[str]:
    """Return the paths of the other interpreters of the same minor version, without duplicates."""
    name = f"python{sys.version_info.major}.{sys.version_info.minor}"
    known = {os.path.realpath(sys.executable)}
    found = []
    for directory in (*os.environ.get("PATH", "").split(os.pathsep), *SYSTEM_DIRECTORIES):
        path = os.path.join(directory, name)
        if os.path.isfile(path) and (real := os.path.realpath(path)) not in known:
            known.add(real)
            found.append(path)
    return found


def measure_interpreter(path: str) -> tuple[float, str] | None:
    """Run the benchmark in another interpreter, and return its time and ABI tag, or None if it cannot be used."""
    try:
        run = subprocess.run(
            [path, "-I", __file__, "--measure"], capture_output=True, text=True, timeout=TIMEOUT_S, check=False
        )
        time_s, abi = run.stdout.split(maxsplit=1)
        return float(time_s), abi.strip()
    except OSError, ValueError, subprocess.SubprocessError:
        return None


def main() -> None:
    """Print the path of the chosen interpreter. If that is not the running interpreter, explain why on stderr."""
    if sys.argv[1:] == ["--measure"]:
        print(benchmark_s(), abi_tag())
        return
    try:
        own_abi = abi_tag()
    except ImportError:  # Let a later step report what this interpreter lacks.
        print(sys.executable)
        return
    # Each time is divided by one that was measured right after it, and the median ignores moments of unusual speed.
    ratios: dict[str, list[float]] = {path: [] for path in other_interpreters()}
    for _ in range(PASSES):
        for path in list(ratios):
            found = measure_interpreter(path)
            if found is None or found[1] != own_abi:
                del ratios[path]
            else:
                ratios[path].append(found[0] / benchmark_s())
    ratio, fastest = min(((median(each), path) for path, each in ratios.items()), default=(1.0, sys.executable))
    chosen = fastest if ratio < FASTER_RATIO else sys.executable
    if chosen != sys.executable:
        print(
            f"{chosen} is {1 / ratio:.1f} times as fast as {sys.executable}, so the environment will use it. "
            "Set PYTHON=... to choose another interpreter.",
            file=sys.stderr,
        )
    print(chosen)


if __name__ == "__main__":
    main()
