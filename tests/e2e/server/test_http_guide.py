"""Runs the commands of the HTTP guides on nodes that require tokens, and compares their output with the pages."""

import os
import re
import signal
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.cluster_harness import ClusterHarness, clean_environment
from tests.support.http_client import Client
from tests.support.repository import ROOT
from tests.support.requirements import require_program
from tests.support.tokens import ROOT_TOKEN

END = "end of output"


def guide_commands(page: str = "http.md") -> list[tuple[str, str]]:
    """Return each command with the output that the guide shows for it."""
    blocks = re.findall(r"^```console\n(.*?)^```", (ROOT / "docs/guides" / page).read_text("utf-8"), re.M | re.S)
    return re.findall(r"^\$ (.*)\n((?:[^$].*\n)*)", "".join(blocks), re.M)


def assert_matches(output: str, shown: str) -> None:
    """In the guide, `...` stands for any text."""
    assert re.fullmatch(".*".join(map(re.escape, shown.strip().split("..."))), output.strip(), re.S), (output, shown)


def guide_environment(cluster: ClusterHarness, root: Path) -> dict[str, str]:
    return clean_environment(
        KVSTORE_ENDPOINTS=cluster.url("n1"),
        KVSTORE_TOKEN_FILE=str(root),
        PATH=f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
    )


@pytest.mark.extended
def test_commands_for_weak_data_print_what_the_page_shows(tmp_path: Path) -> None:
    require_program("curl")
    require_program("jq")
    (root := tmp_path / "root.token").write_text(ROOT_TOKEN)
    commands = guide_commands("weak-data.md")
    assert len(commands) > 15
    with ClusterHarness(tmp_path, flags=["--root-token-file", str(root)]) as cluster:
        script = "".join(f"{command}\necho; echo {END}\n" for command, _ in commands)
        for number in (1, 2):
            script = script.replace(f"127.0.0.1:700{number}", cluster.http_address(f"n{number}"))
        arguments, environment = ["bash", "-euo", "pipefail", "-c", script], guide_environment(cluster, root)
        printed = subprocess.check_output(arguments, encoding="utf-8", env=environment, cwd=tmp_path)
    for output, (_, shown) in zip(printed.split(f"{END}\n")[:-1], commands, strict=True):
        assert_matches(output, shown)


def test_commands_print_what_the_guide_shows(tmp_path: Path) -> None:
    require_program("curl")
    require_program("jq")
    (root := tmp_path / "root.token").write_text(ROOT_TOKEN)
    *commands, (watch, shown_event) = guide_commands()
    assert len(commands) > 15
    with ClusterHarness(tmp_path, flags=["--root-token-file", str(root)]) as cluster:
        script = "".join(f"{command}\necho; echo {END}\n" for command, _ in commands) + watch
        environment = guide_environment(cluster, root)
        arguments = ["bash", "-euo", "pipefail", "-c", script.replace("http://127.0.0.1:7001", cluster.url("n1"))]
        with subprocess.Popen(
            arguments, stdout=subprocess.PIPE, encoding="utf-8", env=environment, start_new_session=True
        ) as shell:

            def read_through(start: str) -> str:
                output = ""
                for line in shell.stdout:
                    output += line
                    if line.startswith(start):
                        return output
                raise AssertionError(f"A command failed after it printed: {output}")

            try:
                for _, shown in commands:
                    assert_matches(read_through(END).removesuffix(f"{END}\n"), shown)
                first_id = read_through("id:")
                with closing(Client(cluster.http_address("n2"))) as client:
                    headers = {"Authorization": f"Bearer {ROOT_TOKEN}", "Content-Type": "text/plain"}
                    assert client.call("PUT", "/v1/kv/app/mode", b"safe", headers).status == 200
                assert_matches(first_id + read_through('data: {"key":"app/mode"'), shown_event)
            finally:
                os.killpg(shell.pid, signal.SIGKILL)
