"""Runs the commands of the guides for applications on real nodes, and compares their output with the pages."""

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

import kvstore
from kvstore.tls.authority import Authority
from tests.e2e.deploy.production_guide import ADDRESSES
from tests.e2e.deploy.proxies import running_proxy
from tests.support.cluster_harness import ClusterHarness, clean_environment
from tests.support.http_client import Client
from tests.support.repository import ROOT
from tests.support.requirements import require_program
from tests.support.tls_cluster import client_context
from tests.support.tokens import ROOT_TOKEN

END = "end of output"
type Commands = list[tuple[str, str]]


def read_guide(page: str) -> str:
    return (ROOT / "docs/guides" / page).read_text("utf-8")


def code_blocks(text: str, language: str) -> list[str]:
    return re.findall(rf"^```{language}\n(.*?)^```", text, re.M | re.S)


def commands_in(*blocks: str) -> Commands:
    """Return each command with the output that the guide shows for it."""
    return re.findall(r"^\$ (.*)\n((?:[^$].*\n)*)", "".join(blocks), re.M)


def http_commands(page: str) -> Commands:
    """Return a page's commands, without the blocks that only illustrate the command line."""
    blocks = code_blocks(read_guide(page), "console")
    return commands_in(*(block for block in blocks if not block.startswith("$ kvstore")))


def assert_matches(output: str, shown: str) -> None:
    """In the guide, `...` stands for any text."""
    assert re.fullmatch(".*".join(map(re.escape, shown.strip().split("..."))), output.strip(), re.S), (output, shown)


def with_addresses(script: str, cluster: ClusterHarness) -> str:
    return re.sub(r"(?:127\.0\.0\.1|n1):700(\d)", lambda address: cluster.http_address(f"n{address[1]}"), script)


def run(commands: Commands, cluster: ClusterHarness, directory: Path, **variables: str) -> list[str]:
    """Run the commands in one shell, and return the output of each."""
    require_program("curl")
    require_program("jq")
    script = with_addresses("".join(f"{command}\necho; echo {END}\n" for command, _ in commands), cluster)
    environment = clean_environment(
        KVSTORE_ENDPOINTS=cluster.url("n1"),
        PATH=f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
        XDG_STATE_HOME=str(directory),
        **variables,
    )
    arguments = ["bash", "-euo", "pipefail", "-c", script]
    return subprocess.check_output(arguments, encoding="utf-8", env=environment, cwd=directory).split(f"{END}\n")[:-1]


def check(commands: Commands, cluster: ClusterHarness, directory: Path, **variables: str) -> None:
    assert len(commands) >= 3
    for output, (_, shown) in zip(run(commands, cluster, directory, **variables), commands, strict=True):
        assert_matches(output, shown)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ClusterHarness]:
    with ClusterHarness(tmp_path / "nodes") as started:
        yield started


@pytest.mark.parametrize("page", ["http.md", pytest.param("weak-data.md", marks=pytest.mark.extended)])
def test_commands_with_tokens_print_what_the_page_shows(page: str, tmp_path: Path) -> None:
    (root := tmp_path / "root.token").write_text(ROOT_TOKEN)
    with ClusterHarness(tmp_path, flags=["--root-token-file", str(root)]) as cluster:
        check(commands_in(*code_blocks(read_guide(page), "console")), cluster, tmp_path, KVSTORE_TOKEN_FILE=str(root))


@pytest.mark.extended
@pytest.mark.parametrize("page", ["transactions.md", "configuration.md", "history.md", "quotas.md"])
def test_requests_print_what_the_page_shows(page: str, cluster: ClusterHarness, tmp_path: Path) -> None:
    (tmp_path / "order.json").write_text("".join(code_blocks(read_guide(page), "json")))
    check(http_commands(page), cluster, tmp_path)
    if page == "history.md":
        with kvstore.connect(cluster.endpoints) as client:
            assert [entry.text for entry in client.history("config/pool")] == ["20", "2", "20"]


def test_lock_requests_work_and_either_stale_token_stops_the_write(cluster: ClusterHarness, tmp_path: Path) -> None:
    check(http_commands("locks.md"), cluster, tmp_path)
    write = (tmp_path / "write").read_bytes()
    with kvstore.connect(cluster.endpoints) as client, closing(Client(cluster.http_address("n1"))) as http:
        for operation, name in ((1, "stock"), (0, "billing")):
            with client.lock(name, wait=0) as successor:
                client.put("ledger", name, fence=successor)
            refusal = http.call("POST", "/v1/txn", write, {"Content-Type": "application/json"}).json()
            assert (refusal["code"], refusal["operation"]) == ("fenced", operation)
            assert client.get("ledger").text == name


@pytest.mark.extended
def test_watch_prints_what_the_page_shows(cluster: ClusterHarness) -> None:
    require_program("curl")
    ((command, shown),) = http_commands("watch.md")
    arguments = ["bash", "-c", f"exec {with_addresses(command, cluster)} --max-time 60"]
    with subprocess.Popen(arguments, stdout=subprocess.PIPE, encoding="utf-8") as curl:
        try:
            output = curl.stdout.readline()
            with kvstore.connect(cluster.endpoints) as client:
                client.put("app/mode", "safe", content_type="text/plain")
            for line in curl.stdout:
                output += line
                if line.startswith("data:"):
                    break
        finally:
            curl.kill()
    assert_matches(output, shown)


@pytest.mark.extended
def test_restoring_a_prefix_leaves_other_tenants_alone(cluster: ClusterHarness, tmp_path: Path) -> None:
    section = read_guide("backup.md").partition("\n## Restore one prefix\n")[2]
    save, compare, restore = commands_in(code_blocks(section, "console")[0])
    with kvstore.connect(cluster.endpoints) as client:
        client.put_many(dict.fromkeys(["acme/changed", "acme/deleted", "acme2/other"], "old"))
        run([("kvstore backup monday.kvbackup", "")], cluster, tmp_path)
        client.put_many(dict.fromkeys(["acme/changed", "acme/created", "acme2/other"], "new"))
        client.delete("acme/deleted")
        with pytest.raises(subprocess.CalledProcessError, match="exit status 9"):
            run([save, compare], cluster, tmp_path)
        run([restore, compare], cluster, tmp_path)
        values = {entry.key: entry.text for entry in client.list(values=True)}
    assert values == {"acme/changed": "old", "acme/deleted": "old", "acme2/other": "new"}


@pytest.mark.extended
@pytest.mark.parametrize("proxy", ["haproxy", "nginx"])
def test_proxy_keeps_each_user_of_one_backend_at_one_node(proxy: str, tmp_path: Path) -> None:
    page = read_guide("weak-data.md")
    balance, default_header = code_blocks(page, "haproxy")[0].splitlines()
    (nginx_hash,) = re.findall(r"`(hash .*?)`", page)
    authority = Authority(tmp_path / "certs")
    issued = {name: authority.node(name) for name in ("n1", "n2", "n3")}
    flags = {name: [f"--tls-cert={node.cert}", f"--tls-key={node.key}"] for name, node in issued.items()}
    cluster = ClusterHarness(tmp_path, flags=["--allow-plaintext"], node_flags=flags)
    cluster.tls = client_context(authority.cert)
    with cluster:
        changes = {f"{old}:7001": cluster.http_address(name) for old, name in zip(ADDRESSES, issued, strict=True)}
        changes |= {
            " backup\n": "\n",  # All three nodes are local.
            " backup fail_timeout": " fail_timeout",
            "inter 500ms": "inter 1h",
            "inter 2s": "inter 1h",
            "balance source": balance,
            "default_backend nodes": f"{default_header}\ndefault_backend nodes",
            "upstream kvstore {": f"upstream kvstore {{ {nginx_hash}",
        }
        with running_proxy(proxy, changes, authority, tmp_path) as port:

            def node_of(user: str | None) -> str:
                """Return the one node that serves the user's writes and reads."""
                nodes = set()
                for method, route in (("POST", "incr"), ("GET", "kv")) * 2:
                    with closing(Client(f"127.0.0.1:{port}", cluster.tls)) as client:
                        headers = {"X-User": user} if user else {}
                        response = client.call(method, f"/v1/{route}/{user}?consistency=weak", b"", headers)
                    nodes.update(re.findall(r'coordinator="(\w+)"', response.headers["kv-receipt"]))
                (node,) = nodes
                return node

            assert len({node_of(f"user-{number}") for number in range(20)}) > 1
            if proxy == "haproxy":
                node_of(None)
