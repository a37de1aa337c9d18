"""Runs Django's own common tests for cache backends on a file and on a cluster. `make django-test` starts this program.

Django ships its tests only in its source archive, so the program downloads the archive of the installed version.
"""

import importlib
import subprocess
import sys
import tarfile
import tempfile
import unittest
from pathlib import Path

import django
from django.conf import settings
from django.test import TestCase, override_settings
from django.test.utils import setup_databases, setup_test_environment

from tests.support.cluster_harness import ClusterHarness


def download_tests(directory: Path) -> Path:
    """Download and unpack Django's cache tests, and return the directory that contains their package `cache`."""
    download = ["download", "--quiet", "--no-binary", ":all:", "--no-deps", "--dest", str(directory)]
    subprocess.run([sys.executable, "-m", "pip", *download, f"Django=={django.__version__}"], check=True)
    with tarfile.open(next(directory.glob("*.tar.gz"))) as archive:
        for member in archive:
            if member.isfile() and Path(member.name).parts[1:-1] == ("tests", "cache"):
                target = directory / "cache" / Path(member.name).name
                target.parent.mkdir(exist_ok=True)
                target.write_bytes(archive.extractfile(member).read())
    return directory


def set_up_django(tests_directory: Path) -> None:
    """Configure Django with the application and the database that the tests use for their models."""
    sys.path.insert(0, str(tests_directory))
    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
    settings.configure(INSTALLED_APPS=["cache"], DATABASES={"default": database}, USE_TZ=False)
    django.setup()
    setup_test_environment()
    setup_databases(verbosity=0, interactive=False)


def run_tests(name: str, location: str | list[str]) -> bool:
    """Run the tests on one store, print the counts and the reason for each skip, and return True if none failed."""
    module = importlib.import_module("cache.tests")
    caches = module.caches_setting_for_tests(BACKEND="kvstore.integrations.django.KvstoreCache", LOCATION=location)
    # Django leaves out these two caches for its Redis and Memcached backends too. The tests of eviction then skip.
    del caches["cull"], caches["zero_cull"]
    case = override_settings(CACHES=caches)(type("KvstoreCacheTests", (module.BaseCacheTests, TestCase), {}))
    print(f"Django {django.__version__} on {name}:", flush=True)
    result = unittest.TextTestRunner(sys.stdout).run(unittest.defaultTestLoader.loadTestsFromTestCase(case))
    for test, reason in result.skipped:
        print(f"Skipped {test.id().rpartition('.')[2]}: {reason}")
    return result.wasSuccessful() and result.testsRun > len(result.skipped)


def main() -> int:
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        set_up_django(download_tests(directory))
        passed_on_file = run_tests("a file", f"file:{directory / 'cache.db'}")
        with ClusterHarness(directory / "nodes") as cluster:
            passed_on_cluster = run_tests("a cluster", cluster.endpoints)
    return 0 if passed_on_file and passed_on_cluster else 1


if __name__ == "__main__":
    sys.exit(main())
