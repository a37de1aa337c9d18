"""Runs the code blocks of the three examples in docs/guides/consul.md, with other ports. Run it with `make compat`.

The commands that install Patroni are left out, because `make compat` has installed the programs.
"""

import os
import re
import sys
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from pathlib import Path

from tests.e2e.consul.programs.deployment import program_environment
from tests.e2e.consul.programs.opentofu import LOCKED
from tests.e2e.consul.programs.postgres import PostgresHome
from tests.e2e.deploy.production_guide import Shell
from tests.support.ports import PortBlock
from tests.support.repository import ROOT

PORT_OFFSETS = {"700": 0, "710": 10, "801": 20, "544": 30, "850": 40, "820": 50, "821": 60}
"""The guide's ports without their last digit, which is often `$n`, and where they go in a block of free ports."""


class Reader:
    """Follows the shared setup and one example of the guide, section by section in one shell."""

    def __init__(self, shell: Shell, example: str) -> None:
        self.shell = shell
        chapters = (ROOT / "docs/guides/consul.md").read_text("utf-8").split("\n## ")
        headings = ("Set up the examples", example, "In production")
        chosen = [chapter for chapter in chapters if chapter.partition("\n")[0] in headings]
        sections = [section for chapter in chosen for section in chapter.split("\n### ")]
        self.unread = {
            section.partition("\n")[0]: re.findall(r"^```\w*\n(.*?)^```", section, re.MULTILINE | re.DOTALL)
            for section in sections
            if "```" in section
        }

    def follow(self, heading: str) -> str:
        """Run the code blocks of a section, and return their output."""
        return "\n".join(self.shell(block) for block in self.unread.pop(heading))

    def check_unit(self) -> None:
        """Run the command of the guide's systemd unit on the guide's cluster, and check that it can use its token."""
        (unit,) = self.unread.pop("In production")
        self.shell(f"(unset ${{!KVSTORE_*}}; {_unit_command(unit)}) > unit.log 2>&1 & unit=$!")
        curl = 'curl -fsS -H "X-Consul-Token: $CONSUL_HTTP_TOKEN" http://127.0.0.1:8501/v1'
        self.shell(f"until {curl}/status/leader; do kill -0 $unit; sleep 0.2; done")
        self.shell(f"{curl}/session/list")


def _unit_command(unit: str) -> str:
    """Translate the unit into shell commands that use the guide's files and nodes, and a second gateway port."""
    unit = re.sub(r"10\.0\.0\.(\d):7001", r"127.0.0.1:700\1", unit).replace(":8500", ":8501")
    unit = unit.replace("/opt/kvstore/bin/", "").replace("/etc/kvstore/ca.pem", "certs/ca.pem")
    for name, file in re.findall(r"^LoadCredential=(.*):(?:/etc/kvstore/)?(.*)", unit, re.MULTILINE):
        unit = unit.replace(f"%d/{name}", file)
    variables = " ".join(re.findall(r"^Environment=(.*)", unit, re.MULTILINE))
    (command,) = re.findall(r"^ExecStart=(.*)", unit, re.MULTILINE)
    return f"exec env {variables} {command}"


@contextmanager
def reading(example: str, environment: Mapping[str, str], ports: PortBlock) -> Iterator[Reader]:
    """Run the setup in the home directory of `environment`, and afterwards the systemd unit and the cleanup.

    Fails if a section of the example was not followed.
    """
    replacements = {
        f"127.0.0.1:{start}": f"127.0.0.1:{(ports.base + offset) // 10}" for start, offset in PORT_OFFSETS.items()
    }
    home = Path(environment["HOME"])
    with closing(Shell(replacements, environment, home)) as shell:
        reader = Reader(shell, example)
        try:
            reader.follow("Set up the examples")
            yield reader
            reader.check_unit()
            reader.follow("Clean up")
        finally:
            for log in home.glob("*-demo/*.log"):
                print(f"--- {log.name} ---\n{log.read_text(errors='replace')[-3000:]}")
        assert not reader.unread
        assert shell("jobs -pr") == ""


def test_patroni_guide(home: PostgresHome, ports: PortBlock) -> None:
    with reading("Patroni", home.environment, ports) as reader:
        del reader.unread["Patroni"]  # This section only installs Patroni.
        reader.shell("umask 022")  # If root follows the guide, another user must read the files that it writes.
        home.hand_over()

        assert re.search(r"pg1 .* Leader .*\n.* pg2 .* Sync Standby", reader.follow("Start PostgreSQL"))
        assert re.search(r"pg1 .* Sync Standby .*\n.* pg2 .* Leader", reader.follow("Switch over"))
        output = reader.follow("Fail over PostgreSQL")
        assert "still here" in output
        assert re.search(r"pg1 .* Leader .*\n.* pg2 .* Sync Standby", output)
        assert not [*home.directory.rglob("postmaster.pid")]


def test_opentofu_guide(tofu_program: str, ports: PortBlock, tmp_path: Path) -> None:
    path = os.pathsep.join([str(Path(sys.executable).parent), str(Path(tofu_program).parent), os.environ["PATH"]])
    with reading("OpenTofu", program_environment(tmp_path, PATH=path), ports) as reader:
        assert reader.follow("Store the state").endswith('"hello"')
        assert LOCKED in reader.follow("Lock the state")
        assert "No changes" in reader.follow("Recover from a crashed run")
        assert "tofu/demo-env:staging" in reader.follow("Use workspaces")


def test_vault_guide(vault_program: str, ports: PortBlock, tmp_path: Path) -> None:
    path = os.pathsep.join([str(Path(sys.executable).parent), str(Path(vault_program).parent), os.environ["PATH"]])
    with reading("Vault", program_environment(tmp_path, PATH=path), ports) as reader:
        reader.follow("Start Vault")

        assert "/database" in reader.follow("Store a secret")
        assert reader.follow("Fail over Vault").endswith("swordfish")
