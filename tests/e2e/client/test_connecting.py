"""Both clients and the commands with slow name servers, names with several addresses, and distant or silent nodes.

The timeouts are longer than any test, so a call that returns has not waited for its timeout.
"""

import asyncio
import os
import socket
import threading
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest

import kvstore
from kvstore.tls.authority import Authority
from tests.support.cli_runner import Cli
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.etcd import EtcdCluster
from tests.support.relay import Relay
from tests.support.scripted_node import reserve_unreachable_url
from tests.support.tiers import quick_first

TOKEN = "the-root-token-of-these-tests"
LONG_TIMEOUT_S = 3_600
HOSTS = ["127.0.0.2", "127.0.0.3", "127.0.0.4"]
FAR_S = 0.7
"""A round trip that is longer than a near node may take for a liveness probe."""
SCHEMES = ["https", pytest.param("http", marks=pytest.mark.extended)]


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    """Start a node that needs a token and serves both HTTP and HTTPS. Its certificate lacks the addresses in HOSTS."""
    directory = tmp_path_factory.mktemp("node")
    authority = Authority(directory / "certs")
    issued = authority.node("n1", ["store.test"])
    (root := directory / "root.token").write_text(TOKEN)
    flags = [f"--tls-cert={issued.cert}", f"--tls-key={issued.key}", "--allow-plaintext", f"--root-token-file={root}"]
    with ClusterHarness(directory, 1, replicas=1, flags=[*flags, "--allowed-hosts=store.test"]) as cluster:
        yield SimpleNamespace(address=cluster.http_address("n1"), url=cluster.url("n1"), ca=str(authority.cert))


@pytest.fixture
def names(monkeypatch):
    """Replace the name server. A name in `addresses` has these IP addresses, and one in `slow` does not resolve."""
    server = SimpleNamespace(addresses={"store.test": HOSTS}, slow={"slow.test"}, asked=[])
    ended = threading.Event()
    system = socket.getaddrinfo

    def getaddrinfo(host, *arguments, **options):
        server.asked.append(host)
        if host in server.slow:
            ended.wait()
        if host in server.slow or server.addresses.get(host) == []:
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
        return [found for each in server.addresses.get(host, [host]) for found in system(each, *arguments, **options)]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    yield server
    ended.set()


@pytest.fixture(params=["sync", "async"])
def connect(request, node):
    """Return a function that opens a client of either kind, whose methods are awaited."""

    @asynccontextmanager
    async def opened(endpoints, **options):
        options = {"token": TOKEN, "timeout": LONG_TIMEOUT_S} | options
        if "https:" in str(endpoints):
            options["ca"] = node.ca
        if request.param == "async":
            async with kvstore.connect(endpoints, **options) as client:
                yield client
        else:
            with kvstore.connect(endpoints, **options) as client:
                yield OnThread(client)

    return opened


class OnThread:
    """Makes the methods and context managers of a synchronous client awaitable."""

    def __init__(self, target):
        self._target = target

    def __getattr__(self, name):
        method = getattr(self._target, name)
        if name in ("lock", "watch"):
            return lambda *arguments, **options: OnThread(partial(method, *arguments, **options))
        return partial(asyncio.to_thread, method)

    async def __aenter__(self):
        self._target = await asyncio.to_thread(self._target)
        return OnThread(await asyncio.to_thread(self._target.__enter__))

    async def __aexit__(self, *error):
        await asyncio.to_thread(self._target.__exit__, *error)

    async def __anext__(self):
        return await asyncio.to_thread(next, self._target)


async def write(client):
    assert (await client.put("written", "yes")).version


async def weak_write(client):
    assert (await client.put("written", "yes", consistency="weak")).version


async def read(client):
    assert await client.get("absent") is None


async def lock(client):
    async with client.lock(name := os.urandom(8).hex(), ttl=60):
        assert await client.lock_info(name) is not None


async def watch(client):
    async with client.watch(key := os.urandom(8).hex()) as events:
        await client.put(key, "v")
        assert (await anext(events)).key == key


CALLS = [write, weak_write, read, lock, watch]


async def each_call_on_a_new_client(connect, endpoints, **options):
    async def run(call):
        async with connect(endpoints, **options) as client:
            await call(client)

    await asyncio.gather(*map(run, CALLS))


@contextmanager
def behind_one_name(address, ports):
    """Yield relays to a HOST:PORT, one at each address of store.test."""
    with ExitStack() as stack:
        yield [stack.enter_context(Relay(address, at=(host, ports.base))) for host in HOSTS]


@contextmanager
def dropping_packets(host, port):
    """Make an address ignore TCP handshakes, as a machine does that is switched off. Yield the listening socket."""
    with socket.create_server((host, port), backlog=0) as listener, ExitStack() as queued:
        with suppress(TimeoutError):
            while True:
                queued.enter_context(socket.create_connection(listener.getsockname(), 0.2))
        yield listener


def run_command(node, endpoints, *arguments):
    """Run a command with the made-up names of name_server/, and return its output."""
    settings = {"KVSTORE_TOKEN": TOKEN, "KVSTORE_CA": node.ca, "PYTHONPATH": str(Path(__file__).parent / "name_server")}
    with Cli(endpoints, settings).started(*arguments) as process:
        try:
            out, err = process.communicate(timeout=120)
        finally:
            process.kill()
    assert process.returncode == 0, err
    return out


# -- slow name servers -----------------------------------------------------------------------------------------------


@pytest.mark.extended
@pytest.mark.quick_on("async")
async def test_calls_pass_over_a_name_that_does_not_resolve(connect, node, names):
    await each_call_on_a_new_client(connect, ["http://slow.test:7001", node.url])


async def test_unused_name_does_not_stall_calls_and_is_looked_up_once(connect, node, names):
    async with connect([node.url, "http://slow.test:7001"]) as client:
        for _ in range(30):
            await write(client)
        await asyncio.to_thread(wait_until, lambda: "slow.test" in names.asked, "the routing table to be loaded")
    assert names.asked.count("slow.test") == 1


@pytest.mark.parametrize("call", quick_first(1, [write, read, lock, watch]))
async def test_timeout_ends_a_lookup(connect, names, call):
    async with connect("http://slow.test:7001", timeout=0.2) as client:
        with pytest.raises(kvstore.NoNodeReachable, match=r"timeout while resolving the host name 'slow\.test'"):
            await call(client)


async def test_ip_address_needs_no_lookup(connect, node, names):
    await each_call_on_a_new_client(connect, node.url)
    assert names.asked == []


@pytest.mark.extended
@pytest.mark.quick_on("sync")
@pytest.mark.parametrize("fault", ["slow", "failing"])
async def test_last_addresses_are_used_while_the_name_server_is_out(connect, node, names, ports, fault):
    names.addresses["store.test"] = HOSTS[:1]
    async with connect(f"http://store.test:{ports.base}") as client:
        writing = asyncio.create_task(write(client))  # It retries, and each failure makes the client ask again.
        await asyncio.to_thread(wait_until, lambda: names.asked.count("store.test") > 1, "a second lookup")
        names.slow.add("store.test") if fault == "slow" else names.addresses.update({"store.test": []})
        before = names.asked.count("store.test")
        await asyncio.to_thread(wait_until, lambda: names.asked.count("store.test") > before, "a lookup that fails")
        with behind_one_name(node.address, ports):
            await writing


@pytest.mark.filterwarnings("ignore:This process:DeprecationWarning")
def test_forked_child_does_not_wait_for_its_parents_lookup(node, names, ports):
    names.slow.add("store.test")
    with (
        behind_one_name(node.address, ports),
        kvstore.connect(f"http://store.test:{ports.base}", token=TOKEN) as client,
    ):
        with pytest.raises(kvstore.NoNodeReachable):
            client.get("absent", timeout=0.1)
        wait_until(lambda: names.asked.count("store.test") == 1, "the lookup to begin")
        if (child := os.fork()) == 0:
            code = 1
            try:
                names.slow.clear()
                code = int(client.get("absent", timeout=60) is not None)
            finally:
                os._exit(code)
        assert os.waitpid(child, 0)[1] == 0


def test_command_passes_over_a_slow_name_and_exits(node):
    assert run_command(node, ["http://slow.test:7001", node.url], "incr", "slow-name", "--timeout=1m").strip() == b"1"


# -- several addresses of one name -----------------------------------------------------------------------------------


@pytest.mark.extended
@pytest.mark.parametrize("follows", [False, pytest.param(True, marks=pytest.mark.extended)])
@pytest.mark.parametrize("scheme", ["http", pytest.param("https", marks=pytest.mark.extended)])
async def test_calls_pass_over_an_address_that_accepts_and_hangs(connect, node, names, ports, scheme, follows):
    with behind_one_name(node.address, ports) as relays:
        relays[0].is_open.clear()
        await each_call_on_a_new_client(connect, f"{scheme}://store.test:{ports.base}", follow_members=follows)


@pytest.mark.extended
async def test_calls_leave_an_address_that_hangs_after_it_has_worked(connect, node, names, ports):
    with behind_one_name(node.address, ports) as relays:
        async with connect(f"https://store.test:{ports.base}") as client:
            await write(client)
            relays[0].is_open.clear()
            await write(client)
            relays[1].is_open.clear()
            await read(client)


@pytest.mark.quick_on("sync")
async def test_calls_pass_over_an_address_that_drops_packets(connect, node, names, ports):
    with dropping_packets(HOSTS[0], ports.base), Relay(node.address, at=(HOSTS[2], ports.base)):
        await each_call_on_a_new_client(connect, f"https://store.test:{ports.base}")


async def test_call_follows_a_name_whose_old_address_drops_packets(connect, node, names, ports):
    names.addresses["store.test"] = HOSTS[:1]
    with dropping_packets(HOSTS[0], ports.base), Relay(node.address, at=(HOSTS[1], ports.base)):
        async with connect(f"http://store.test:{ports.base}") as client:
            reading = asyncio.create_task(read(client))
            await asyncio.to_thread(wait_until, lambda: HOSTS[0] in names.asked, "the first lookup")
            names.addresses["store.test"] = HOSTS[1:2]
            await reading


async def test_error_lists_a_name_once(connect, names, ports):
    async with connect(url := f"http://store.test:{ports.base}", timeout=1) as client:
        with pytest.raises(kvstore.NoNodeReachable) as caught:
            await write(client)
    assert list(caught.value.fields["tried"]) == [url]
    assert str(caught.value).count("store.test") == 1


@pytest.mark.parametrize(
    "command",
    [
        "put greeting hello --timeout=1m",
        *(
            pytest.param(command, marks=pytest.mark.extended)
            for command in ("list --timeout=1m", "status", "token list", "lock run job -- true")
        ),
    ],
)
def test_command_passes_over_an_address_that_accepts_and_hangs(node, ports, command):
    with behind_one_name(node.address, ports) as relays:
        relays[0].is_open.clear()
        run_command(node, [f"http://store.test:{ports.base}"], *command.split())


async def test_etcd_client_passes_over_a_slow_name_and_an_address_that_hangs(tmp_path, names, ports):
    with EtcdCluster(tmp_path, 1) as etcd, behind_one_name(etcd.hosts[0], ports) as relays:
        relays[0].is_open.clear()
        async with kvstore.connect(f"etcd://slow.test,store.test:{ports.base}", timeout=LONG_TIMEOUT_S) as client:
            await watch(client)


# -- distant and silent nodes ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("addresses", [2, pytest.param(1, marks=pytest.mark.extended)])
@pytest.mark.parametrize("scheme", SCHEMES)
@pytest.mark.extended
async def test_calls_reach_distant_nodes(connect, node, scheme, addresses):
    with Relay(node.address, FAR_S) as first, Relay(node.address, FAR_S) as second:
        urls = [relay.address.replace("http", scheme) for relay in (first, second)[:addresses]]
        await each_call_on_a_new_client(connect, urls)


@pytest.mark.extended
def test_command_reaches_distant_nodes(node):
    with Relay(node.address, FAR_S) as first, Relay(node.address, FAR_S) as second:
        urls = [relay.address.replace("http", "https") for relay in (first, second)]
        assert run_command(node, urls, "incr", "from-afar", "--timeout=1m").strip() == b"1"


@pytest.mark.extended
@pytest.mark.quick_on("sync")
@pytest.mark.parametrize("call", [write, read, lock, watch])
async def test_node_that_drops_packets_does_not_hold_up_the_retries_at_another(connect, node, ports, call):
    with dropping_packets("127.0.0.1", ports.base), socket.create_server(("127.0.0.1", ports.base + 1)) as restarting:
        async with connect([f"http://127.0.0.1:{ports.base + offset}" for offset in (0, 1)]) as client:
            calling = asyncio.create_task(call(client))
            (await asyncio.to_thread(restarting.accept))[0].close()
            restarting.close()
            with Relay(node.address, at=("127.0.0.1", ports.base + 1)):
                await calling


async def test_write_that_never_got_a_connection_is_not_applied(connect, ports):
    with dropping_packets("127.0.0.1", ports.base), reserve_unreachable_url() as down:
        async with connect([f"http://127.0.0.1:{ports.base}", down], timeout=0.5, idempotent=False) as client:
            with pytest.raises(kvstore.NoNodeReachable, match="connection timeout"):
                await write(client)
