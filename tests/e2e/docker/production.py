"""Run every command of docs/guides/production.md in a clone of the last commit, in containers with systemd.

Only addresses, ports and names are replaced. Run this file with `make production-test`. `make test` does not collect
it, because it installs everything and takes minutes.
"""

import os
import re
import secrets
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from tests.e2e.deploy.production_guide import (
    ADDRESSES,
    APPLICATION,
    BLOCKS,
    COMPOSE,
    FIRST_STEPS,
    ON_MACHINES,
    RESTORE,
    Shell,
)
from tests.e2e.docker.compose import COMPOSE_COMMANDS, NODES, Compose, prometheus_image, run, succeeds
from tests.support.cluster_harness import clean_environment, wait_until
from tests.support.deployment_files import DEPLOY
from tests.support.requirements import cannot_run

MACHINE_IMAGE = "kvstore-test-machine:test"
SYSTEMD_FLAGS = ("--cgroupns=private", "--cap-add=SYS_ADMIN", "--security-opt=apparmor=unconfined", "--tmpfs=/run")
"""The `docker run` flags that systemd needs, because it sandboxes its services with mounts."""
WAIT_UNTIL_HEALTHY = "until kvstore health; do sleep 1; done"
PROMETHEUS_QUERY = BLOCKS["Monitoring"][-1]
"""The Prometheus query that the guide tells the reader to run after half a minute."""
pytestmark = pytest.mark.timeout(900)


@pytest.fixture(scope="module", autouse=True)
def docker() -> None:
    if not succeeds("docker", "info"):
        cannot_run("Docker is not available (`docker info` fails)")


@pytest.fixture(scope="module")
def clone(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("clone")
    run(["git", "clone", "--quiet", ".", str(directory)])
    return directory


@pytest.fixture(scope="module")
def machines() -> Iterator[dict[str, str]]:
    """Start three servers and the user's workstation on a separate network. Yield the container ids by address."""
    run(["docker", "build", "-t", MACHINE_IMAGE, "tests/e2e/docker/machine"])
    network = f"kvstore-test-machines-{os.getpid()}"
    found = {}
    with ExitStack() as stack:
        run(["docker", "network", "create", network])
        stack.callback(run, ["docker", "network", "rm", network])
        for _ in range(4):
            container = run(["docker", "run", "-d", "--network", network, *SYSTEMD_FLAGS, MACHINE_IMAGE]).strip()
            stack.callback(run, ["docker", "rm", "--force", container])
            found[run(["docker", "exec", container, "hostname", "-i"]).strip()] = container
        yield found


@pytest.fixture(scope="module")
def shell(machines: dict[str, str], clone: Path) -> Iterator[Shell]:
    """Yield the shell of a user who has followed the guide."""
    *hosts, workstation = machines
    user = ["docker", "exec", "-i", "--user=admin", "--workdir=/home/admin"]
    run(["docker", "cp", str(clone), f"{machines[workstation]}:/home/admin/clone"])
    replacements = dict(zip(ADDRESSES, hosts, strict=True))
    with closing(Shell(replacements, clean_environment(), command_prefix=[*user, machines[workstation]])) as shell:
        shell("until systemctl is-active multi-user.target; do sleep 1; done")  # booting empties /tmp
        shell("sudo apt-get update -qq; sudo apt-get install -qq --no-install-recommends git >/dev/null")
        shell("sudo chown -R admin clone; cd clone")
        key = shell("ssh-keygen -q -t ed25519 -N '' -f ~/.ssh/id_ed25519; cat ~/.ssh/id_ed25519.pub")
        for host in hosts:
            run([*user, machines[host], "sh", "-c", f"mkdir .ssh; echo {key} > .ssh/authorized_keys"])
            shell(f"until ssh -o StrictHostKeyChecking=accept-new {host} true; do sleep 1; done")
        for block in (block for step in (*FIRST_STEPS, *ON_MACHINES) for block in BLOCKS[step]):
            if block != PROMETHEUS_QUERY:
                shell(block)
        yield shell


def on_all(shell: Shell, command: str) -> str:
    return shell(f"for host in $N1 $N2 $N3; do ssh $host sudo {command}; done")


def check_access_control_and_restore(shell: Shell) -> None:
    assert shell.exit_code("env -u KVSTORE_TOKEN_FILE kvstore get app/greeting") == 7
    for token, command in (("app", "put other 1"), ("backup", "put app/x 1"), ("prometheus", "get app/greeting")):
        assert shell.exit_code(f"kvstore --token-file $KEYS/{token}.token {command}") == 7
    shell("kvstore delete app/greeting")
    assert shell.follow(RESTORE).endswith("hello")


def check_monitoring(shell: Shell, query: str) -> None:
    wait_until(
        lambda: shell(f"{query.strip()} || true").count("=> 1") == 3, "Prometheus to scrape all nodes", interval_s=2
    )


def test_cluster_is_authenticated_monitored_and_backed_up(shell: Shell) -> None:
    check_access_control_and_restore(shell)
    check_monitoring(shell, PROMETHEUS_QUERY)
    assert "03:00:00" in shell("ssh $N3 systemctl list-timers kvstore-backup.timer")


def test_no_secret_is_shown_or_logged(shell: Shell) -> None:
    """The journal is checked too, because sudo logs every command line."""
    output = shell.transcript + on_all(shell, "journalctl")

    assert not [token for token in shell("cat $KEYS/*.token").split() if token in output]
    assert "PRIVATE KEY" not in output


def test_services_are_sandboxed(shell: Shell) -> None:
    assert shell("ssh $N3 sudo systemd-analyze verify kvstore.service kvstore-backup.timer") == ""
    for service in ("kvstore", "kvstore-backup"):
        shell(f"ssh $N3 sudo systemd-analyze security --threshold=20 {service} | tail -1")
    process = "/proc/" + shell("ssh $N3 systemctl show --value -p MainPID kvstore")
    assert "CapBnd:\t0000000000000000" in shell(f"ssh $N3 cat {process}/status")
    assert " / / ro," in shell(f"ssh $N3 cat {process}/mountinfo")
    for directory in ("/etc/kvstore/", "/var/lib/kvstore/", "/var/lib/kvstore-backup/"):
        assert shell.exit_code(f"ssh $N3 ls {directory}") == 2


def test_new_certificates_are_served(shell: Shell) -> None:
    served = "openssl s_client -connect $N2:7001 2>/dev/null | openssl x509"

    wait_until(lambda: shell(served) in shell("cat $KEYS/n2.pem"), "n2 to show its new certificate")


@pytest.mark.parametrize(
    ("proxy", "file"), [("nginx", "/etc/nginx/conf.d/kvstore.conf"), ("haproxy", "/etc/haproxy/haproxy.cfg")]
)
def test_proxy_samples_work_at_their_documented_paths(shell: Shell, proxy: str, file: str) -> None:
    (sample,) = DEPLOY.glob(f"proxies/{proxy}.*")
    shell(f"sudo apt-get install -qq --no-install-recommends curl {proxy} >/dev/null")
    shell("kvstore certs --out $KEYS proxy; cp $KEYS/proxy-key.pem $KEYS/proxy.pem.key")
    shell(f"sudo install -D -m 600 -t /etc/{proxy}/kvstore $KEYS/ca.pem $KEYS/proxy*")
    shell(f"sudo tee {file} >/dev/null <<'END'\n{sample.read_text('utf-8')}END\nsudo systemctl restart {proxy}")
    curl = "sed 's/^/Authorization: Bearer /' $KEYS/app.token | curl -fsS -H @- --cacert $KEYS/ca.pem"

    responses = shell(curl + " https://localhost/v1/cluster" * 6)
    shell(f"sudo systemctl stop {proxy}")

    assert set(re.findall(r'"node": ?"(\w+)"', responses)) == {"n1"}


def test_nodes_recover_from_a_crash_and_a_power_cut(shell: Shell, machines: dict[str, str]) -> None:
    shell("ssh $N1 sudo systemctl kill --signal=KILL kvstore")
    run(["docker", "restart", "-t", "0", machines[shell("echo $N2")]])
    shell(WAIT_UNTIL_HEALTHY)

    assert shell("kvstore get app/greeting") == "hello"


def test_backup_restores_into_a_new_cluster(shell: Shell) -> None:
    for command in ("systemctl stop kvstore", "rm -r /var/lib/kvstore", "systemctl start kvstore"):
        on_all(shell, command)
    shell(WAIT_UNTIL_HEALTHY)

    assert shell.follow(RESTORE).endswith("hello")
    assert shell("kvstore --token-file $KEYS/backup.token get app/greeting") == "hello"
    # The guide has rotated this token since the backup, which therefore lacks its secret.
    assert shell.exit_code("kvstore --token-file $KEYS/app.token get app/greeting") == 7


def visible_in_packets(shell: Shell) -> set[str]:
    """Capture the nodes' traffic while a key is written and read through each node.

    Return which of "key", "value" and "token" appear in the packets as plain text.
    """
    marker = secrets.token_hex(8)
    markers = {"key": f"key-{marker}", "value": f"value-{marker}", "token": shell("cat $KEYS/root.token")}
    on_all(
        shell, f"systemd-run -u {marker} tcpdump -i eth0 --immediate-mode -U -w /tmp/{marker} port 7101 or port 7001"
    )
    wait_until(lambda: on_all(shell, f"journalctl -u {marker}").count("listening on") == 3, "tcpdump to listen")
    for endpoint in shell("echo $KVSTORE_ENDPOINTS").split(","):
        for level in ("strong", "weak"):
            shell(
                f"kvstore --endpoints {endpoint} put {markers['key']} {markers['value']} --consistency {level} -w all"
            )
        shell(f"kvstore --endpoints {endpoint} get {markers['key']}")
    on_all(shell, f"systemctl stop {marker}")
    on_all(shell, f"cat /tmp/{marker} >> ~/{marker}")
    assert int(shell(f"wc -c < ~/{marker}")) > 10_000
    return {kind for kind, text in markers.items() if shell.exit_code(f"grep -F {text} ~/{marker}") == 0}


def test_packets_show_keys_and_values_only_without_tls(shell: Shell) -> None:
    """This must be the last test on these machines, because it turns off TLS between the nodes."""
    assert visible_in_packets(shell) == set()

    on_all(shell, "sed -i s/PEER_TLS_CA=.*/ALLOW_INSECURE=true/ /etc/kvstore/node.env")
    on_all(shell, "systemctl restart kvstore")
    shell(WAIT_UNTIL_HEALTHY)

    assert visible_in_packets(shell) == {"key", "value"}


@pytest.mark.parametrize("variant", COMPOSE_COMMANDS)
def test_guide_works_with_compose(variant: str, clone: Path, tmp_path: Path) -> None:
    if not succeeds(*COMPOSE_COMMANDS[variant], "version"):
        pytest.skip(f"`{variant}` is not installed")
    variables = {"KEYS": str(tmp_path / "keys"), "PROMETHEUS_IMAGE": prometheus_image()}
    compose = Compose([*COMPOSE_COMMANDS[variant], "-f", "deploy/compose/docker-compose.yml"], variables=variables)
    replacements = {
        "docker compose": variant,
        "kvstore-production": compose.project,
        "~/kvstore-keys": variables["KEYS"],
    }
    replacements |= {f":700{number}": ":" + compose.variables[f"N{number}_PORT"] for number in (1, 2, 3)}
    start, back_up = BLOCKS[COMPOSE]
    with ExitStack() as stack:
        stack.callback(compose.ports.release)
        stack.callback(compose.down)
        shell = Shell(replacements, clean_environment(certificates=True, **compose.variables), clone)
        stack.callback(shell.close)

        shell.follow(*FIRST_STEPS)
        shell(start)
        shell.follow(APPLICATION)
        shell(back_up)

        check_access_control_and_restore(shell)
        check_monitoring(shell, "docker compose exec -T prometheus promtool query instant http://127.0.0.1:9090 up")
        compose.wait_healthy(*NODES, "backup")
