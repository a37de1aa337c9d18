"""The commands in docs/guides/standby.md fail over to a standby cluster and switch back."""

import os
import re
import sys
import textwrap
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

import kvstore
from tests.e2e.deploy.production_guide import Shell
from tests.support.cluster_harness import ClusterHarness, clean_environment, wait_until
from tests.support.ports import PortBlock
from tests.support.repository import ROOT
from tests.support.requirements import require_program
from tests.support.tokens import ROOT_TOKEN

GUIDE = (ROOT / "docs/guides/standby.md").read_text("utf-8")


def commands(heading: str) -> list[str]:
    """Return the commands of each numbered step under a heading, or of the whole section if it has no steps."""
    section = GUIDE.partition(f"\n## {heading}\n")[2].partition("\n##")[0]
    steps = re.split(r"^\d+\. ", section, flags=re.MULTILINE)[1:] or [section]
    return [textwrap.dedent("".join(re.findall(r"```sh\n(.*?) *```", step, re.DOTALL))) for step in steps]


def values(client: kvstore.Client) -> dict[str, bytes | None]:
    return {entry.key: entry.value for entry in client.list("", values=True)}


@pytest.fixture
def clusters(tmp_path: Path) -> Iterator[tuple[ClusterHarness, ClusterHarness]]:
    (tmp_path / "root.token").write_text(ROOT_TOKEN)
    flags = ["--root-token-file", str(tmp_path / "root.token")]
    with (
        ClusterHarness(tmp_path / "main", flags=flags) as main,
        ClusterHarness(tmp_path / "standby", flags=flags) as standby,
    ):
        yield main, standby


@pytest.fixture
def shell(clusters: tuple[ClusterHarness, ClusterHarness], tmp_path: Path) -> Iterator[Shell]:
    """A shell in which the guide's addresses lead to the two clusters, and its token files exist."""
    require_program("curl")
    ports = PortBlock()
    replacements = {"127.0.0.1:9701": f"127.0.0.1:{ports.base}"}
    for site, cluster in enumerate(clusters, 1):
        replacements |= {f"https://10.{site}.0.{node}:7001": url for node, url in enumerate(cluster.endpoints, 1)}
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    environment = clean_environment(PATH=path, XDG_STATE_HOME=str(tmp_path), no_proxy="*")
    permissions = re.findall(r"`(\w+)`", GUIDE.partition("Create a token with ")[2].partition(" in each cluster")[0])
    with closing(Shell(replacements, environment, tmp_path)) as shell:
        for name, cluster in zip(("main", "standby"), clusters, strict=True):
            shell(
                f"kvstore token create copy --allow {' --allow '.join(permissions)} --out {name}.token "
                f"--endpoints {cluster.endpoints[0]} --token-file root.token"
            )
        yield shell
    ports.release()


@pytest.mark.extended
def test_failover_and_switch_back_keep_the_standbys_writes_and_list_the_lost_ones(
    clusters: tuple[ClusterHarness, ClusterHarness], shell: Shell, tmp_path: Path
) -> None:
    main, standby = clusters
    (start_standby,) = commands("Start the standby")
    stop_applications, show_lag, promote, save_standby, start_applications = commands("Fail over")
    repair, list_lost, recover, copy_back, finish_copy, restart_applications = commands("Switch back")
    assert stop_applications == start_applications == restart_applications == ""

    with (
        kvstore.connect(main.endpoints, token=ROOT_TOKEN, timeout=60) as on_main,
        kvstore.connect(standby.endpoints, token=ROOT_TOKEN, timeout=60) as on_standby,
    ):
        for key in ("changed late", "deleted early", "deleted late", "deleted on standby"):
            on_main.put(key, "old")
        lock = on_main.lock("job", ttl=600)
        lock.acquire()
        old_version = on_main.put("fenced", "old", fence=lock).version
        on_main.vote("captain", "anna")
        shell(start_standby)
        on_main.delete("deleted early")
        wait_until(lambda: values(on_standby) == values(on_main), "the delete to be copied")

        # The paused copy stands for a broken link between the sites, after which the main cluster fails.
        shell("kill -STOP $copy; until grep -q 'State:.T' /proc/$copy/status; do sleep 0.01; done")
        on_main.put("orders/1042/total", "99")
        on_main.put("changed late", "lost")
        on_main.delete("deleted late")
        main.kill("n2", "n3")
        on_main.put("weak", "lost", consistency="weak")
        main.kill("n1")
        shell("kill -CONT $copy")  # It may still receive the events, but can no longer read the keys.

        assert float(shell(show_lag).split()[-1]) > 0
        shell(promote)
        shell("! wait $copy")
        shell(save_standby)
        assert on_standby.get("fenced").version != old_version
        assert on_standby.vote("captain", "ben").winner == "ben"
        with (
            pytest.raises(kvstore.NotAllowed),
            kvstore.connect(standby.endpoints, token_file=tmp_path / "main.token") as client,
        ):
            client.get("fenced")
        with on_standby.lock("job", wait=0) as new_lock:
            on_standby.put("fenced", "new", fence=new_lock)
        on_standby.put("created on standby", "new")
        on_standby.delete("deleted on standby")

        for name in main.names:
            main.spawn(name)
        shell(repair)
        old_copy = "kvstore copy $MAIN $STANDBY --delete --from-token-file main.token --to-token-file standby.token"
        assert "Target promoted" in shell(f"! {old_copy} 2>&1")
        listed = re.findall(
            r"^(missing in the target|another value|only in the target): '(.*)'", shell(list_lost), re.M
        )
        assert {key: difference for difference, key in listed} == {
            "orders/1042/total": "missing in the target",
            "weak": "missing in the target",
            "changed late": "another value",
            "deleted late": "only in the target",
        }
        shell(recover)
        assert " lacks " not in shell.transcript
        assert on_standby.vote("captain", "carl").winner == "ben"
        shell(copy_back)
        on_standby.put("last write", "new")
        shell(finish_copy)
        assert values(on_main) == {
            "changed late": b"old",
            "created on standby": b"new",
            "deleted late": b"old",
            "fenced": b"new",
            "last write": b"new",
            "orders/1042/total": b"99",
        }

        shell(start_standby)
        on_main.delete("last write")
        wait_until(lambda: values(on_standby) == values(on_main), "the standby to follow again")
