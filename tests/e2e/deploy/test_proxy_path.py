"""The clients, the commands and the console below the path /kvstore/ of nginx and HAProxy, with tokens and TLS."""

import asyncio
import json
import re
import socket
import ssl
import subprocess
import urllib.request
from contextlib import ExitStack, closing
from dataclasses import dataclass

import pytest
from playwright.sync_api import expect

import kvstore
from kvstore.cli.common.errors import ExitCode
from kvstore.integrations.limits import KvstoreStorage
from kvstore.tls.authority import Authority
from tests.e2e.deploy.proxies import BELOW_A_PATH, running_proxy, single_node
from tests.support.cluster_harness import ClusterHarness, clean_environment, kvstore_command, wait_until
from tests.support.console import follow, launch_browser, sign_in
from tests.support.consul_gateway import CALLER_TOKEN
from tests.support.tokens import ROOT_TOKEN

pytestmark = pytest.mark.cluster
ODD_KEYS = ["a//b", "a/b", "a%2Fb", "%2F", "../x", "x", "../../../x", "./y", "/z/", "a b+c?d#e", "\u00e4", "kvstore/v1"]


@dataclass
class Deployment:
    cluster: ClusterHarness
    authority: Authority
    decoys: list[socket.socket]
    """The listening sockets at the addresses that the members advertise."""
    origin: str = ""

    @property
    def url(self) -> str:
        return f"{self.origin}/kvstore"

    @property
    def credentials(self):
        return {"token": ROOT_TOKEN, "ca": self.authority.cert}

    @property
    def environment(self):
        return clean_environment(
            KVSTORE_ENDPOINTS=f"{self.url}/",
            KVSTORE_TOKEN=ROOT_TOKEN,
            KVSTORE_CA=str(self.authority.cert),
            KVSTORE_FOLLOW_MEMBERS="true",
            XDG_STATE_HOME=str(self.cluster.directory / "state"),
        )

    def run(self, *arguments, code=0):
        command = kvstore_command(*map(str, arguments))
        result = subprocess.run(command, env=self.environment, capture_output=True, text=True, timeout=120, check=False)
        assert result.returncode == code, result.stderr
        return result


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    directory = tmp_path_factory.mktemp("nodes")
    (directory / "root").write_text(ROOT_TOKEN)
    authority = Authority(directory / "certs")
    certificate = authority.node("n1")
    flags = [f"--tls-cert={certificate.cert}", f"--tls-key={certificate.key}", "--allow-plaintext"]
    cluster = ClusterHarness(directory, flags=[*flags, f"--root-token-file={directory}/root"])
    cluster.tls = ssl.create_default_context(cafile=authority.cert)
    with ExitStack() as stack:
        decoys = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in cluster.names]
        for name, decoy in zip(cluster.names, decoys, strict=True):
            decoy.setblocking(False)
            cluster.node_flags[name] = [f"--http-advertise=127.0.0.1:{decoy.getsockname()[1]}"]
        yield Deployment(stack.enter_context(cluster), authority, decoys)


@pytest.fixture
def proxy(request, nodes, tmp_path):
    """Run nginx, or the proxy in the test's parameter. Fail if the test connects to a member's advertised address."""
    changes = single_node(nodes.cluster.http_address("n1")) | BELOW_A_PATH
    with running_proxy(getattr(request, "param", "nginx"), changes, nodes.authority, tmp_path) as port:
        nodes.origin = f"https://127.0.0.1:{port}"
        yield nodes
    for decoy in nodes.decoys:
        with pytest.raises(BlockingIOError):
            decoy.accept()[0].close()


both_proxies = pytest.mark.parametrize("proxy", ["nginx", "haproxy"], indirect=True)


@both_proxies
def test_keys_pass_unchanged(proxy):
    with (
        kvstore.connect(proxy.url, **proxy.credentials) as client,
        kvstore.connect(proxy.cluster.url("n1"), **proxy.credentials) as direct,
    ):
        for key in ODD_KEYS:
            client.put(key, f"{proxy.origin} {key}")
        for key in ODD_KEYS:
            assert direct.get(key).text == client.get(key).text == f"{proxy.origin} {key}"


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
def test_synchronous_client_stays_behind_the_proxy(proxy, host):
    url = proxy.url.replace("127.0.0.1", host)
    with (
        kvstore.connect(f"{url}/", follow_members=True, **proxy.credentials) as client,
        client.mirror(f"{host}/") as mirror,
        client.lock(f"{host}/lock"),
    ):
        client.put(f"{host}/key", "1")
        wait_until(lambda: mirror.get(f"{host}/key"), "the mirror to see the write")


def test_asynchronous_client_combines_calls_and_watches(proxy, tmp_path):
    async def main():
        endpoints = [proxy.url, proxy.url.replace("127.0.0.1", "localhost")]
        async with kvstore.connect_async(endpoints, follow_members=True, **proxy.credentials) as client:
            await client.put("async/first", "1")
            async with client.watch("async/", initial=True, max_outage=30) as watch:
                assert (await anext(watch)).key == "async/first"
            for _ in range(2):
                await asyncio.gather(*(client.incr(f"async/{key}") for key in ODD_KEYS))
            assert {(await client.get(f"async/{key}")).text for key in ODD_KEYS} == {"2"}

    asyncio.run(main())
    assert '"POST /v1/calls" 200' in (tmp_path / "log").read_text()


def test_status_shows_the_other_members_as_their_peers_see_them(proxy):
    status = json.loads(proxy.run("status", "-o", "json").stdout)
    assert [member["state"] for member in status["members"]] == ["alive"] * 3
    assert status["unanswered"] == []


@pytest.mark.parametrize(
    "command", ["health", "top --once", "cluster progress", "token list", "trace x", "lock run job -- true"]
)
def test_command_stays_behind_the_proxy(proxy, command):
    proxy.run("put", "x", "1")
    proxy.run(*command.split())


def test_backup_and_copy_between_two_paths_of_one_proxy(proxy, tmp_path):
    proxy.run("put", "copy/a//b", "1")
    proxy.run("backup", tmp_path / "all.kvbackup")
    certificate = proxy.authority.node("n1")
    flags = [f"--tls-cert={certificate.cert}", f"--tls-key={certificate.key}", "--allow-plaintext"]
    flags.append(f"--root-token-file={proxy.cluster.directory}/root")
    other = ClusterHarness(tmp_path / "other", 1, replicas=1, flags=flags)
    other.tls = proxy.cluster.tls
    proxy_pass = f"proxy_pass https://{other.http_address('n1')}$rest;"
    location = f"location /a/b/ {{ proxy_http_version 1.1; if ($request_uri ~ ^/a/b(?<rest>.*)) {{ {proxy_pass} }} }}"
    changes = single_node(proxy.cluster.http_address("n1")) | BELOW_A_PATH | {"gzip off;": f"gzip off; {location}"}
    (tmp_path / "both").mkdir()
    with other, running_proxy("nginx", changes, proxy.authority, tmp_path / "both") as port:
        proxy.run("copy", f"https://127.0.0.1:{port}/kvstore/", f"127.0.0.1:{port}/a/b", "--prefix", "copy/")
        with kvstore.connect(other.url("n1"), **proxy.credentials) as target:
            assert target.get("copy/a//b").text == "1"


@pytest.mark.alone  # On a busy machine, a workload may finish no operation in two seconds, which is undecided.
def test_verify_runs_behind_the_proxy(proxy, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    proxy.run("verify", "--endpoints", proxy.url, "--time", "2s")


def test_consul_gateway_runs_behind_the_proxy(proxy, tmp_path):
    (tmp_path / "caller.token").write_text(CALLER_TOKEN)
    command = kvstore_command("consul", "--listen", "127.0.0.1:0", f"--caller-token-file={tmp_path}/caller.token")
    with subprocess.Popen(
        command, env=proxy.environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as gateway:
        try:
            url = next(found[0] for line in gateway.stdout if (found := re.search(r"http://127.0.0.1:\d+", line)))
            request = urllib.request.Request(f"{url}/v1/kv/consul?token={CALLER_TOKEN}", b"1", method="PUT")
            with urllib.request.urlopen(request) as response:
                assert json.load(response) is True
        finally:
            gateway.kill()


@pytest.mark.parametrize("through_proxy", [True, False])
def test_wrong_path_is_an_error_and_not_a_missing_key(proxy, through_proxy):
    url = f"{proxy.url if through_proxy else proxy.cluster.url('n1')}/wrong"
    with kvstore.connect(url, timeout=2, **proxy.credentials) as client:
        for call in (
            client.get,
            client.exists,
            client.delete,
            client.incr,
            client.count,
            lambda key: list(client.history(key)),
        ):
            with pytest.raises(kvstore.KvstoreError, match="check the path"):
                call("k")
    assert "check the path" in proxy.run("--endpoints", url, "get", "k", code=ExitCode.USAGE).stderr


def test_path_that_the_proxy_does_not_serve_is_named_in_the_error(proxy):
    result = proxy.run("--endpoints", f"{proxy.origin}/other", "get", "k", code=ExitCode.UNREACHABLE)
    assert "check the path /other" in result.stderr


def test_rate_limiter_accepts_a_path_in_its_uri(proxy):
    with closing(KvstoreStorage(f"kvstore+{proxy.url}/", **proxy.credentials)) as storage:
        assert [storage.incr("visitor", 60) for _ in range(2)] == [1, 2]


@both_proxies
def test_console_requests_nothing_outside_the_path(proxy):
    with kvstore.connect(proxy.url, **proxy.credentials) as client:
        client.put("console//../key", "seen through the proxy")
    requests = []
    with launch_browser() as browser, browser.new_context(ignore_https_errors=True) as context:
        page = context.new_page()
        page.on("request", lambda request: requests.append(request.url))
        page.goto(proxy.url)  # The proxy adds the slash, and the home page leads to the sign-in form.
        page.wait_for_url(f"{proxy.url}/ui")
        sign_in(page)
        expect(page.get_by_role("button", name="Sign out")).to_be_visible()
        assert page.evaluate("Object.keys(sessionStorage)") == ["kvstore-token/kvstore"]
        for path in ("/ui/index.html", "/ui/", "/ui"):
            page.goto(f"{proxy.url}{path}#key?key=console//../key")
            expect(page.get_by_role("main")).to_contain_text("seen through the proxy")
        page.goto(f"{proxy.url}/ui/")
        follow(page, "API")
        expect(page.locator(".reference")).to_contain_text(f"{proxy.url}/v1/kv/")
        links = page.evaluate("[...document.links].map((link) => link.href)")
    assert [url for url in requests + links if not url.startswith(proxy.url)] == []
    assert f"{proxy.url}/ui/openapi.json" not in links


@pytest.mark.extended
def test_examples_of_the_home_page_have_the_path(proxy):
    headers = {"Authorization": f"Bearer {ROOT_TOKEN}"}
    with launch_browser() as browser, browser.new_page(ignore_https_errors=True, extra_http_headers=headers) as page:
        page.goto(f"{proxy.url}/")
        expect(page.locator(".reference")).to_contain_text(f"{proxy.url}/v1/kv/")
        expect(page.locator(".reference")).not_to_contain_text(f"{proxy.origin}/v1/")
