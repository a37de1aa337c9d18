"""/openapi.json says exactly what a node takes and answers: schemathesis finds no difference. `make description`.

Not among the tests that run always: its requests differ from run to run, and it takes a minute.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from tests.support.cluster_harness import ClusterHarness, clean_environment
from tests.support.repository import ROOT


def test_the_description_and_a_node_agree(cluster3: ClusterHarness, tmp_path: Path) -> None:
    command = [Path(sys.executable).with_name("st"), "run", cluster3.url("n1", "/openapi.json")]
    options = "--exclude-checks positive_data_acceptance --max-examples 15 --request-timeout 20 --no-color"
    options += " --exclude-path /v1/cluster/commit"  # of steps staged at random: N and members would not stay
    options += " --exclude-path /v1/watch"  # its answer has no end
    environment = clean_environment(SCHEMATHESIS_HOOKS="tests.e2e.server.openapi_checks", PYTHONPATH=str(ROOT))
    done = subprocess.run(
        [*command, *options.split()], cwd=tmp_path, env=environment, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout[-20000:] + done.stderr[-2000:]
