"""Tests that Redocly's linter accepts a node's /openapi.json, and that a TypeScript client generated from it works."""

import json
import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.cluster_harness import ClusterHarness
from tests.support.requirements import require_program
from tests.support.tokens import ROOT_TOKEN, call_with_token

pytestmark = [pytest.mark.extended, pytest.mark.cluster, pytest.mark.timeout(300)]

PACKAGES = ("@hey-api/openapi-ts@0.95.0", "@redocly/cli@2.83.0", "@types/node@20.19.43", "typescript@5.9.3")
OFFLINE_REDOCLY = {"REDOCLY_TELEMETRY": "off", "REDOCLY_SUPPRESS_UPDATE_NOTICE": "true"}


def run(directory: Path, *command: str) -> str:
    environment = os.environ | OFFLINE_REDOCLY
    done = subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterHarness]:
    directory = tmp_path_factory.mktemp("nodes")
    (directory / "root").write_text(ROOT_TOKEN)
    with ClusterHarness(directory, flags=["--root-token-file", str(directory / "root")]) as nodes:
        yield nodes


@pytest.fixture(scope="module")
def project(cluster: ClusterHarness, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Yield a directory with the npm packages and the document that a node serves."""
    directory = tmp_path_factory.mktemp("project")
    (directory / "package.json").write_text("{}")
    run(directory, require_program("npm"), "install", "--ignore-scripts", "--no-audit", "--no-fund", *PACKAGES)
    document = call_with_token(cluster, "n1", ROOT_TOKEN, "GET", "/openapi.json").json()
    (directory / "openapi.json").write_text(json.dumps(document))
    yield directory
    shutil.rmtree(directory / "node_modules")


def test_redocly_reports_no_error_and_no_warning(project: Path) -> None:
    report = json.loads(run(project, "node_modules/.bin/redocly", "lint", "--format", "json", "openapi.json"))
    assert report["problems"] == []


def test_program_with_a_generated_client_passes_the_type_check_and_runs(cluster: ClusterHarness, project: Path) -> None:
    shutil.copy(Path(__file__).with_name("program.ts"), project)
    run(project, "node_modules/.bin/openapi-ts", "--input", "./openapi.json", "--output", "client")
    options = ("--strict", "--target", "es2022", "--module", "node16", "--outDir", "built")
    run(project, "node_modules/.bin/tsc", *options, "program.ts")
    allow = ["read:app/", "write:app/", "lock:app/"]
    token = call_with_token(cluster, "n1", ROOT_TOKEN, "POST", "/v1/tokens", name="app", allow=allow).json()["token"]

    steps = run(project, require_program("node"), "built/program.js", cluster.url("n1", ""), token)

    assert steps.split() == ["binaryValueUnderKeyWithSlashes", "transaction", "batch", "lock", "errors"]
