"""Tests that a disk quota counts as a full disk. Only root can set a real quota, so a preloaded library imitates it."""

import errno
import os
import subprocess
import sys

import pytest

from tests.support.repository import ROOT
from tests.support.requirements import require_program

LIBRARY = """
#define _GNU_SOURCE
#include <errno.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>
ssize_t pwrite(int file, const void *data, size_t size, off_t offset) {
    const char *refusal = getenv("REFUSAL");
    if (!refusal || offset + size <= 600000) return syscall(SYS_pwrite64, file, data, size, offset);
    errno = atoi(refusal);
    return -1;
}
ssize_t pwrite64(int, const void *, size_t, off_t) __attribute__((alias("pwrite")));
"""
NODE = """
import asyncio, itertools, os, pathlib, sys
from kvstore.storage.engine import StorageError
from kvstore.storage.sqlite.engine import SqliteEngine
from tests.integration.storage.child_processes import numbered_batch

async def main():
    engine = SqliteEngine(pathlib.Path(sys.argv[1]))
    await engine.open()
    os.environ["REFUSAL"] = sys.argv[2]
    try:
        for number in itertools.count(1):
            await engine.write(numbered_batch(number))
    except StorageError as error:
        print(type(error).__name__)
    del os.environ["REFUSAL"]
    await engine.write(numbered_batch(number))
    print("resumed")

asyncio.run(main())
"""
LOCAL_FILE = """
import os, sys, kvstore
with kvstore.open(f"{sys.argv[1]}/app.db") as db:
    db.put("k", "kept")
    os.environ["REFUSAL"] = sys.argv[2]
    try:
        db.put("k", bytes(700_000))
    except kvstore.KvstoreError as error:
        print(type(error).__name__)
    print(db.get("k").text)
"""


@pytest.fixture(scope="module")
def library(tmp_path_factory):
    path = tmp_path_factory.mktemp("quota") / "quota.so"
    subprocess.run(
        [require_program("cc"), "-shared", "-fPIC", "-xc", "-", "-o", path], input=LIBRARY.encode(), check=True
    )
    return path


@pytest.mark.parametrize(
    ("program", "refusal", "expected"),
    [
        pytest.param(NODE, errno.EDQUOT, ["OutOfDiskSpace", "resumed"], id="node"),
        pytest.param(LOCAL_FILE, errno.EDQUOT, ["DiskFull", "kept"], id="local file"),
        pytest.param(NODE, errno.EIO, ["CommitFailed"], id="failing disk", marks=pytest.mark.extended),
    ],
)
def test_only_a_quota_counts_as_a_full_disk(library, tmp_path, program, refusal, expected):
    command = [sys.executable, "-c", program, str(tmp_path), str(refusal)]
    environment = os.environ | {"LD_PRELOAD": str(library)}
    result = subprocess.run(command, env=environment, cwd=ROOT, text=True, capture_output=True, check=False, timeout=60)
    assert result.stdout.split() == expected, result.stderr
