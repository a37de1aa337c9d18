"""Runs the commands of docs/guides/kubernetes.md on a real cluster, while an application writes.

Run this file with `make kubernetes-test`, which CONTRIBUTING.md describes. `make test` does not collect it.
"""

import json
import re
import signal
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from tests.e2e.deploy.kubernetes.guide import SECTIONS, blocks, service_names
from tests.e2e.deploy.kubernetes.load import Load, missing_keys, served_certificate, start_application_pod
from tests.e2e.deploy.kubernetes.namespace import Namespace
from tests.e2e.deploy.production_guide import Shell
from tests.support.cluster_harness import wait_until
from tests.support.ports import PortBlock

PODS = ["kvstore-0", "kvstore-1", "kvstore-2"]
WAIT_S = 180.0
"""Kubernetes takes up to two minutes to update a mounted Secret."""


class Operator:
    """Follows the guide in one shell."""

    def __init__(self, namespace: Namespace, shell: Shell, directory: Path) -> None:
        self.namespace = namespace
        self.shell = shell
        self.directory = directory
        self.remaining = {heading for heading in SECTIONS if blocks(heading)} - {"Build the image"}
        """The sections with commands that have not been run yet."""

    def follow(self, heading: str) -> str:
        """Run all commands of a section, and return their output."""
        self.remaining.discard(heading)
        return self.shell("".join(blocks(heading)))

    def members(self) -> list[str]:
        status = json.loads(self.shell("admin status -o json 2> /dev/null"))
        return [member["name"] for member in status["members"]]

    def uids(self, *objects: str) -> set[str]:
        return set(self.namespace.kubectl("get", *objects, "-o", "jsonpath={..metadata.uid}").split())


@pytest.fixture
def operator(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Operator]:
    namespace = Namespace(tmp_path)
    with ExitStack() as cleanup:
        for number in (signal.SIGTERM, signal.SIGHUP):  # Their default action would leave a machine cordoned.
            cleanup.callback(signal.signal, number, signal.signal(number, signal.default_int_handler))
        cleanup.callback(namespace.remove)
        ports = PortBlock()
        cleanup.callback(ports.release)
        replacements = {
            "NS=kvstore": f"NS={namespace.name}",
            "-n default": "-n $NS",
            "~/kvstore-kubernetes": str(tmp_path / "guide"),
            "service/kvstore 7001": f"service/kvstore {ports.base}:7001",
            "127.0.0.1:7001": f"127.0.0.1:{ports.base}",
            # The application's pod must keep running, and so should whatever else the cluster runs.
            "drain $MACHINE": "drain $MACHINE --pod-selector app.kubernetes.io/name=kvstore",
        }
        shell = cleanup.enter_context(closing(Shell(replacements, namespace.environment)))
        yield Operator(namespace, shell, tmp_path / "guide")
        if request.session.testsfailed:
            namespace.print_diagnostics()


@pytest.mark.timeout(3600)
def test_no_write_fails_or_is_lost_while_an_operator_follows_the_guide(operator: Operator) -> None:
    namespace = operator.namespace
    for heading in ("Create the secrets", "Start the cluster", "Connect an application", "Run across sites"):
        operator.follow(heading)
    start_application_pod(namespace)

    with closing(Load(namespace)) as load:
        for step in (connect, roll_out, drain, lose_volume, grow, renew_certificate, shrink):
            with load.checked(step.__name__):
                step(operator)
        with load.checked("back_up"):
            before_backup = load.acknowledged()
            operator.follow("Back up")
            load.wait_for_every_writer()
            written = len(load.acknowledged())
    load.check()
    after_backup = load.acknowledged()[written:]

    lose_quorum(operator, before_backup[0])
    operator.follow("Restore a backup")
    assert missing_keys(namespace, before_backup) == []
    assert missing_keys(namespace, after_backup) == after_backup
    print(f"=== restore: all {len(before_backup)} writes from before the backup are present")

    assert not operator.remaining
    for file in operator.directory.glob("*.token"):
        assert file.read_text().strip() not in operator.shell.transcript


def connect(operator: Operator) -> None:
    namespace = operator.namespace
    for name in (*service_names("kvstore", namespace.name), *service_names("kvstore-local", namespace.name)):
        assert served_certificate(namespace, name) == (operator.directory / "kvstore.pem").read_text()

    output = operator.follow("Connect from your computer")
    status = json.JSONDecoder().raw_decode(output[output.index("{") :])[0]
    assert [member["state"] for member in status["members"]] == ["alive"] * 3
    assert "no answer" not in output
    assert "is unreachable" not in output


def roll_out(operator: Operator) -> None:
    old_pods = operator.uids("pods", *PODS)
    operator.shell("sed -i.bak 's/cpu: 500m/cpu: 400m/' $DIR/kvstore.yml")
    assert re.findall(r"restarting (\S+)", operator.follow("Restart or upgrade")) == PODS[::-1]
    assert not old_pods & operator.uids("pods", *PODS)


def drain(operator: Operator) -> None:
    """Drain the machine of each pod without a pause, so that only the disruption budget delays the next drain."""
    old_pods = operator.uids("pods", *PODS)
    for pod in PODS:
        machine = operator.namespace.get("pod", pod)["spec"]["nodeName"]
        assert not operator.namespace.get("node", machine)["spec"].get("unschedulable"), f"{machine} is cordoned"
        operator.namespace.cordoned.add(machine)
        operator.shell(f"MACHINE={machine}")
        operator.follow("Drain a machine")
        operator.namespace.cordoned.remove(machine)
    operator.shell("rollout")
    assert not old_pods & operator.uids("pods", *PODS)


def lose_volume(operator: Operator) -> None:
    old_claim = operator.uids("pvc", "data-kvstore-1")
    operator.follow("Replace a lost volume")
    assert operator.uids("pvc", "data-kvstore-1") != old_claim
    assert "Recovery started" in operator.namespace.kubectl("logs", "kvstore-1")


def grow(operator: Operator) -> None:
    operator.follow("Add a node")
    assert operator.members() == [*PODS, "kvstore-3"]


def renew_certificate(operator: Operator) -> None:
    file = operator.directory / "kvstore.pem"
    old = file.read_text()
    operator.follow("Renew the certificate")
    assert file.read_text() != old
    host = f"kvstore-0.kvstore-nodes.{operator.namespace.name}.svc.cluster.local"
    wait_until(
        lambda: served_certificate(operator.namespace, host) == file.read_text(), "the new certificate", WAIT_S, 5.0
    )


def shrink(operator: Operator) -> None:
    operator.follow("Remove a node")
    assert operator.members() == PODS


def lose_quorum(operator: Operator, key: str) -> None:
    """Check that a pod without a quorum is unready, and still serves weak reads through the Service kvstore-local."""
    namespace = operator.namespace
    operator.shell("admin token create site --allow read:app/ --offline 24h > $DIR/site.token")
    token = (operator.directory / "site.token").read_text()

    def can_read(host: str) -> bool:
        script = 'cat > /tmp/token; kvstore get "$0" --consistency weak --endpoints "$1" --token-file /tmp/token'
        result = namespace.run("exec", "-i", "app", "--", "sh", "-c", script, key, f"https://{host}:7001", stdin=token)
        return result.stdout == key

    wait_until(lambda: can_read(f"kvstore-0.kvstore-nodes.{namespace.name}.svc"), "kvstore-0 to learn the token")
    namespace.kubectl("scale", "statefulset/kvstore", "--replicas=1")
    namespace.kubectl("wait", "--for=delete", "pod/kvstore-1", "pod/kvstore-2", "--timeout=3m")
    namespace.kubectl("wait", "--for=condition=Ready=false", "pod/kvstore-0", "--timeout=3m")
    wait_until(lambda: can_read("kvstore-local"), "a weak read through kvstore-local", WAIT_S)
