"""A child recognizes what it has inherited, however it was forked and whichever process id it gets."""

import subprocess
import sys

import pytest

PROGRAM = """
import ctypes, os, sys

platform, kind, ids = sys.argv[1:]
get_real_id = os.getpid
first_id = get_real_id()
generation = 0
os.getpid = lambda: first_id if ids == "reused" and generation == 2 else get_real_id()

import kvstore.process.forks as forks

sys.platform = platform
exec(compile(open(forks.__file__).read(), forks.__file__, "exec"), forks := {"__name__": "forks"})
fork = os.fork if kind == "hooks" else ctypes.PyDLL(None).fork


class Loud:
    def __del__(self, write=os.write):
        write(1, b"finalized")


first = forks["this_process"]()
value = forks["PerProcess"](object)
first_value = value.get()
loud = Loud()
while generation < 2 and fork() == 0:
    generation += 1
if generation > 0:
    forks["abandon"](loud)
if generation == 2:
    assert not first.is_current() and forks["this_process"]().is_current()
    assert value.get() is value.get() is not first_value
else:
    assert os.wait()[1] == 0
if generation == 0:
    assert first.is_current() and first is forks["this_process"]() and value.get() is first_value
del loud
"""
ONLY_LINUX = pytest.mark.skipif(sys.platform != "linux", reason="only Linux clears memory in a child")


@pytest.mark.parametrize(
    ("platform", "kind", "ids"),
    [
        pytest.param("linux", "hooks", "reused", marks=ONLY_LINUX),
        pytest.param("linux", "no hooks", "reused", marks=ONLY_LINUX),
        ("darwin", "hooks", "reused"),
        ("darwin", "no hooks", "new"),
    ],
)
def test_grandchild_uses_nothing_of_the_first_process(platform, kind, ids):
    command = [sys.executable, "-c", PROGRAM, platform, kind, ids]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert (ended.returncode, ended.stdout, ended.stderr) == (0, "finalized", "")
