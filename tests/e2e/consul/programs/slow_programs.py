"""Runs Consul's command line, OpenTofu and Traefik while each node is killed in turn. Run it with `make compat`."""

import json
import re
import secrets
from pathlib import Path

import pytest

from tests.e2e.consul.programs.consul_cli import ConsulCli
from tests.e2e.consul.programs.deployment import Deployment
from tests.e2e.consul.programs.opentofu import LOCKED, Project
from tests.e2e.consul.programs.traefik import running_traefik
from tests.support.cluster_harness import wait_until
from tests.support.consul_gateway import TIMEOUT_S
from tests.support.ports import PortBlock


@pytest.fixture
def consul(consul_program: str, deployment: Deployment, tmp_path: Path) -> ConsulCli:
    return ConsulCli(consul_program, deployment, tmp_path)


@pytest.fixture
def projects(tofu_program: str, deployment: Deployment, tmp_path: Path) -> list[Project]:
    """Return two working directories that share a new state, one on each gateway."""
    return [
        Project(tofu_program, tmp_path / name, address, f"apps/{tmp_path.name}/state")
        for name, address in zip(("alice", "bob"), deployment.addresses, strict=True)
    ]


@pytest.mark.parametrize("limit", [1, 2])
def test_consul_lock_never_has_more_holders_than_allowed(consul: ConsulCli, deployment: Deployment, limit: int) -> None:
    most = consul.contend(f"apps/lock-{limit}", limit, contenders=6, at_handover=lambda _: deployment.kill_next_node())

    assert most == limit


def test_consul_kv_writes_lists_exports_and_deletes(consul: ConsulCli, deployment: Deployment, tmp_path: Path) -> None:
    consul("kv", "put", "-flags=42", "apps/kv/a", "one")
    consul("kv", "put", "apps/kv/b/c", "twö")

    deployment.kill_next_node()
    assert consul("kv", "get", "-keys", "apps/kv/", gateway=1).split() == ["apps/kv/a", "apps/kv/b/"]
    details = dict(line.split() for line in consul("kv", "get", "-detailed", "apps/kv/a").splitlines())
    assert (details["Flags"], details["Value"]) == ("42", "one")
    compare_and_set = ("kv", "put", "-cas", f"-modify-index={details['ModifyIndex']}", "apps/kv/a")
    consul(*compare_and_set, "new", gateway=1)
    assert "CAS failed" in consul(*compare_and_set, "late", exit_code=1)

    deployment.kill_next_node()
    exported = consul("kv", "export", "apps/kv/")
    (tmp_path / "export.json").write_text(exported)
    consul("kv", "delete", "-recurse", "apps/kv/")
    assert "No key exists" in consul("kv", "get", "apps/kv/a", gateway=1, exit_code=1)

    deployment.kill_next_node()
    consul("kv", "import", f"@{tmp_path / 'export.json'}", gateway=1)
    assert consul("kv", "export", "apps/kv/") == exported
    assert consul("kv", "get", "-recurse", "apps/kv/").split() == ["apps/kv/a:new", "apps/kv/b/c:twö"]


def test_consul_watch_reports_puts_and_deletes(consul: ConsulCli, deployment: Deployment) -> None:
    def wait_for_keys(*keys: str) -> None:
        def last_reported() -> list[str] | None:
            reports = consul.lines("reports")
            return [entry["Key"] for entry in json.loads(reports[-1]) or ()] if reports else None

        wait_until(lambda: last_reported() == [*keys], f"consul watch to report {keys}")

    with consul.running("watch.log", "watch", "-type=keyprefix", "-prefix=apps/watch/", "cat >> reports"):
        wait_for_keys()
        for _ in deployment.cluster.names:
            deployment.kill_next_node()
            consul("kv", "put", "apps/watch/a", "1", gateway=1)
            wait_for_keys("apps/watch/a")
            deployment.client.put("apps/watch/b", "2")
            wait_for_keys("apps/watch/a", "apps/watch/b")
            deployment.client.delete("apps/watch/a")
            wait_for_keys("apps/watch/b")
            consul("kv", "delete", "apps/watch/b", gateway=1)
            wait_for_keys()


def test_opentofu_keeps_its_lock_while_each_node_is_killed(projects: list[Project], deployment: Deployment) -> None:
    alice, bob = projects
    with alice.awaiting_approval("from alice") as apply:
        for _ in deployment.cluster.names:
            deployment.kill_next_node()
            assert LOCKED in bob("plan", exit_code=1)
        apply.communicate(b"yes\n", TIMEOUT_S)
        assert apply.returncode == 0

    assert bob.text() == "from alice"
    bob.apply("from bob")
    assert alice.text() == "from bob"


def test_opentofu_force_unlock_ends_the_lock_of_a_crashed_run(projects: list[Project], deployment: Deployment) -> None:
    alice, bob = projects
    alice.apply("first")
    with alice.awaiting_approval("never approved"):
        deployment.kill_next_node()
        (lock_id,) = re.findall(r"ID: +(\S+)", bob("plan", exit_code=1))

    bob("force-unlock", "-force", lock_id)

    assert deployment.gateways[0].get(f"session/info/{lock_id}").json() == []
    assert bob.text() == "first"
    # As on Consul, -lock-timeout does not make OpenTofu wait for the end of the lock-delay.
    wait_until(bob.can_lock, "the lock-delay to end")


def test_opentofu_workspaces_have_separate_states(projects: list[Project], deployment: Deployment) -> None:
    alice, bob = projects
    alice.apply("default")
    deployment.kill_next_node()
    bob("workspace", "new", "staging")
    bob.apply("staging")

    deployment.kill_next_node()
    assert alice("workspace", "list").split() == ["*", "default", "staging"]
    assert (alice.text(), bob.text()) == ("default", "staging")
    alice("workspace", "delete", "-force", "staging")
    assert alice("workspace", "list").split() == ["*", "default"]


def test_opentofu_stores_a_state_of_two_megabytes(projects: list[Project], deployment: Deployment) -> None:
    alice, bob = projects
    # The state contains the text three times. The last text makes it small enough for one key again.
    for text in (secrets.token_hex(350_000), secrets.token_hex(350_000), "small"):
        alice.apply(text)
        deployment.kill_next_node()
        assert bob.text() == text
        assert text == "small" or len(bob("state", "pull")) > 2_000_000


def test_traefik_follows_routes_that_change_through_either_api(
    traefik_program: str, deployment: Deployment, ports: PortBlock, tmp_path: Path
) -> None:
    with running_traefik(traefik_program, deployment, ports.base, tmp_path) as traefik:
        for _ in deployment.cluster.names:
            deployment.kill_next_node()
            traefik.put_through_gateway("shop")
            traefik.put_through_kvstore("blog")
            traefik.delete_through_kvstore("shop")
            traefik.delete_through_gateway("blog")
