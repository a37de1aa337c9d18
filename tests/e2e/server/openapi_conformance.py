"""Uses schemathesis to check that a node behaves as /openapi.json describes. Run it with `make description`.

This test is not in the default suite, because its requests are random and it takes a minute.
"""

import subprocess
import sys
from pathlib import Path

from tests.support.cluster_harness import ClusterHarness, clean_environment
from tests.support.repository import ROOT


def test_node_conforms_to_its_openapi_document(cluster3: ClusterHarness, tmp_path: Path) -> None:
    command = [Path(sys.executable).with_name("st"), "run", cluster3.url("n1", "/openapi.json")]
    options = "--exclude-checks positive_data_acceptance --max-examples 15 --request-timeout 20 --no-color"
    options += " --exclude-path /v1/cluster/commit"  # A commit of random steps would change the membership.
    options += " --exclude-path /v1/watch --exclude-path /v1/observe/{name}"  # These responses never end.
    environment = clean_environment(SCHEMATHESIS_HOOKS="tests.e2e.server.openapi_checks", PYTHONPATH=str(ROOT))
    done = subprocess.run(
        [*command, *options.split()], cwd=tmp_path, env=environment, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout[-20000:] + done.stderr[-2000:]
