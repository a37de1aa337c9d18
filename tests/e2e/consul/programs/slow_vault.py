"""Runs two Vault servers in HA mode, one on each gateway, while nodes are killed. Run it with `make compat`."""

from pathlib import Path

from tests.e2e.consul.programs.deployment import Deployment
from tests.e2e.consul.programs.vault import running_vault


def test_the_standby_takes_over_with_all_secrets(vault_program: str, deployment: Deployment, tmp_path: Path) -> None:
    names = sorted(f"{caller}-{number}" for caller in range(16) for number in range(3))
    with running_vault(vault_program, deployment.addresses, tmp_path) as (active, standby):
        for folder in deployment.cluster.names:
            deployment.kill_next_node()
            active.write_secrets(folder, callers=16, each=3)

        standby.take_over_from(active)

        for folder in deployment.cluster.names:
            assert standby.call("GET", f"secret/{folder}?list=true")["data"]["keys"] == names
            assert [standby.call("GET", f"secret/{folder}/{name}")["data"]["value"] for name in names] == names
        standby.write_secrets("later", callers=1, each=1)
        for server in (active, standby):
            assert "unable to talk with Consul" not in server.log.read_text()
