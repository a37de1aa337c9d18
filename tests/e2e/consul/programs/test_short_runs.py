"""Short runs of Consul's command line, OpenTofu and Traefik, on one cluster in which a node is killed.

The tests share one kill, because a restart would take longer than a test. slow_programs.py kills each node in turn.
"""

from pathlib import Path

from tests.e2e.consul.programs.consul_cli import ConsulCli
from tests.e2e.consul.programs.deployment import Deployment
from tests.e2e.consul.programs.opentofu import LOCKED, Project
from tests.e2e.consul.programs.traefik import running_traefik
from tests.support.consul_gateway import TIMEOUT_S
from tests.support.ports import PortBlock


def test_consul_lock_has_one_holder_at_a_time(consul_program: str, deployment: Deployment, tmp_path: Path) -> None:
    consul = ConsulCli(consul_program, deployment, tmp_path)

    assert consul.contend("apps/lock", 1, contenders=2, at_handover=lambda _: deployment.keep_one_node_down()) == 1


def test_consul_kv_reads_what_it_wrote_through_the_other_gateway(
    consul_program: str, deployment: Deployment, tmp_path: Path
) -> None:
    consul = ConsulCli(consul_program, deployment, tmp_path)
    consul("kv", "put", "apps/kv/a", "1")
    deployment.keep_one_node_down()
    consul("kv", "put", "apps/kv/b", "2")

    assert consul("kv", "get", "-recurse", "apps/kv/", gateway=1).split() == ["apps/kv/a:1", "apps/kv/b:2"]


def test_opentofu_refuses_a_second_run_and_shares_the_state(
    tofu_program: str, deployment: Deployment, tmp_path: Path
) -> None:
    alice = Project(tofu_program, tmp_path / "alice", deployment.addresses[0], "apps/tofu")
    bob = Project(tofu_program, tmp_path / "bob", deployment.addresses[1], "apps/tofu")

    with alice.awaiting_approval("hello") as apply:
        deployment.keep_one_node_down()
        assert LOCKED in bob("plan", exit_code=1)
        apply.communicate(b"yes\n", TIMEOUT_S)
        assert apply.returncode == 0

    assert bob.text() == "hello"


def test_traefik_follows_its_routes(
    traefik_program: str, deployment: Deployment, ports: PortBlock, tmp_path: Path
) -> None:
    with running_traefik(traefik_program, deployment, ports.base, tmp_path) as traefik:
        traefik.put_through_gateway("shop")
        deployment.keep_one_node_down()
        traefik.delete_through_kvstore("shop")
