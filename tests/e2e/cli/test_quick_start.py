"""The README's quick start from end to end: import a real directory while a node is killed, and export it again."""

import json
import os
import shutil
import signal
import sysconfig
import urllib.request
from pathlib import Path

import pytest

from kvstore.tools.transfer.source_directory import SourceDirectory, SourceFile
from tests.e2e.cli.directories import contents
from tests.support.cli_runner import Cli
from tests.support.cluster_harness import is_running, wait_until
from tests.support.dev_runner import Dev

EXCLUDED = {"site-packages", "dist-packages", "__pycache__", "test"}


@pytest.fixture(scope="module")
def standard_library(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a copy of the source files of Python's standard library, without its tests and third-party packages."""
    directory = tmp_path_factory.mktemp("library")
    for source in Path(sysconfig.get_path("stdlib")).rglob("*.py"):
        path = source.relative_to(sysconfig.get_path("stdlib"))
        if not EXCLUDED.intersection(path.parts) and not source.is_symlink():
            (directory / path).parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(source, directory / path)
    return directory


def has_arrived(url: str, key: str) -> bool:
    with urllib.request.urlopen(f"{url}/v1/kv?prefix={key}&limit=1&consistency=weak", timeout=10) as response:
        return bool(json.load(response)["keys"])


@pytest.mark.extended
@pytest.mark.timeout(600)  # two thousand files on a machine that other tests share
def test_import_and_export_of_the_standard_library_survive_a_node_crash(
    dev: Dev, standard_library: Path, tmp_path: Path
) -> None:
    before = contents(standard_library)
    assert len(before) > 500
    halfway = [file.path for file in SourceDirectory(standard_library, "").files() if isinstance(file, SourceFile)][
        len(before) // 2
    ]
    dev.start("--restart-after", "1s")
    nodes = dev.nodes()

    importing = dev.cli().started("import", str(standard_library), "--consistency", "strong")
    wait_until(lambda: has_arrived(nodes["n1"]["http"], halfway), "half of the files to arrive")
    os.kill(nodes["n2"]["pid"], signal.SIGKILL)
    assert importing.poll() is None, "the import finished before the node was killed"
    out, err = importing.communicate(timeout=300)
    assert importing.returncode == 0, err.decode()
    assert json.loads(out) == {"stored": len(before), "unchanged": 0, "failed": []}

    wait_until(lambda: dev.nodes()["n2"]["pid"] != nodes["n2"]["pid"], "n2 to be started again")
    assert is_running(dev.nodes()["n2"]["pid"])
    target = tmp_path / "target"
    exported = Cli([nodes["n3"]["http"]])("export", str(target), "--consistency", "strong")
    assert exported.code == 0, exported.err
    assert contents(target) == before
