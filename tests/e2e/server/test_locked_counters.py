"""The JavaScript and Go examples neither lose nor double an increment when a node dies and a holder is paused."""

import re
import signal
import subprocess
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.cluster_harness import READY_TIMEOUT_S, ClusterHarness, clean_environment, wait_until
from tests.support.relay import Relay, http_error
from tests.support.repository import ROOT
from tests.support.requirements import require_program
from tests.support.tiers import extended
from tests.support.tokens import ROOT_TOKEN, call_with_token

LEASE_S = 2


@pytest.fixture(scope="module", params=["javascript", extended("go")])
def program(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> list[str]:
    if request.param == "javascript":
        return [require_program("node"), str(ROOT / "examples/locked_counter.mjs")]
    directory = tmp_path_factory.mktemp("go")
    build = [require_program("go"), "build", "-o", directory / "counter", ROOT / "examples/locked_counter.go"]
    subprocess.run(build, check=True, env=clean_environment(GOCACHE=str(directory / "cache")))
    return [str(directory / "counter")]


class Counters:
    """Three nodes that require tokens, and copies of one example that count on them."""

    def __init__(self, program: list[str], directory: Path, stack: ExitStack) -> None:
        (root := directory / "root.token").write_text(ROOT_TOKEN)
        self.cluster = stack.enter_context(ClusterHarness(directory, flags=["--root-token-file", str(root)]))
        allow = ["read:app/", "write:app/", "lock:app/"]
        created = call_with_token(self.cluster, "n1", ROOT_TOKEN, "POST", "/v1/tokens", name="app", allow=allow)
        self._token, self._program, self._stack = created.json()["token"], program, stack

    def relay(self, node: str) -> Relay:
        return self._stack.enter_context(Relay(self.cluster.url(node)))

    def start(self, increments: int, *endpoints: str) -> subprocess.Popen[str]:
        environment = clean_environment(KVSTORE_ENDPOINTS=",".join(endpoints), KVSTORE_TOKEN=self._token)
        command = [*self._program, str(increments), str(LEASE_S)]
        copy = self._stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=environment))
        self._stack.callback(copy.kill)
        return copy

    def assert_counted_to(self, total: int, *copies: subprocess.Popen[str]) -> None:
        printed = [int(line) for copy in copies for line in copy.communicate()[0].split()]
        assert [copy.returncode for copy in copies] == [0] * len(copies)
        assert sorted(printed) == list(range(1, total + 1))
        assert int(call_with_token(self.cluster, "n3", self._token, "GET", "/v1/kv/app/counter").body) == total


@pytest.fixture
def counters(program: list[str], tmp_path: Path) -> Iterator[Counters]:
    with ExitStack() as stack:
        yield Counters(program, tmp_path, stack)


def is_counter_write(request: bytes) -> bool:
    return request.startswith(b"PUT /v1/kv/")


def hold_back(relay: Relay, matches: Callable[[bytes], bool]) -> tuple[threading.Event, threading.Event]:
    """Delay the matching requests. Return an event that is set when one arrives, and an event that lets them pass."""
    has_arrived, may_pass = threading.Event(), threading.Event()

    def delay(request: bytes) -> bool:
        if matches(request):
            has_arrived.set()
            may_pass.wait(READY_TIMEOUT_S)
        return False

    relay.fail_after(delay)
    return has_arrived, may_pass


@pytest.mark.extended
def test_write_of_a_paused_holder_is_fenced_and_counting_survives_a_killed_node(counters: Counters) -> None:
    """The stale write arrives between the next holder's read and write, so only a fenced read can shut it out."""
    cluster = counters.cluster
    stale_relay, next_relay = counters.relay("n1"), counters.relay("n1")
    stale_write_has_arrived, stale_write_may_pass = hold_back(stale_relay, is_counter_write)
    next_write_has_arrived, next_write_may_pass = hold_back(next_relay, is_counter_write)
    survivors = cluster.url("n2"), cluster.url("n3")

    # An address is listed several times so that a slow machine does not move a copy past its relay too early.
    paused = counters.start(5, *[stale_relay.address] * 5, *survivors)
    assert stale_write_has_arrived.wait(READY_TIMEOUT_S)
    paused.send_signal(signal.SIGSTOP)
    successor = counters.start(5, *[next_relay.address] * 5, *survivors)
    assert next_write_has_arrived.wait(READY_TIMEOUT_S)
    stale_write_may_pass.set()
    paused.send_signal(signal.SIGCONT)
    wait_until(lambda: b'"code":"fenced"' in stale_relay.from_server, "the stale write to be rejected")
    third = counters.start(5, *cluster.endpoints)
    next_write_may_pass.set()
    cluster.kill("n1")

    counters.assert_counted_to(15, paused, successor, third)


@pytest.mark.extended
def test_write_whose_response_was_lost_counts_once_although_the_lock_has_changed_hands(counters: Counters) -> None:
    """The holder sees a proxy's 502 for an applied write, and its retry arrives only after a later holder's writes."""
    cluster = counters.cluster
    first_relay, retry_relay = counters.relay("n1"), counters.relay("n2")
    first_relay.fail_after(is_counter_write, http_error(502, "Bad Gateway"), then=http_error(502))
    retry_relay.fail_all(http_error(503))

    paused = counters.start(2, first_relay.address, retry_relay.address)
    wait_until(lambda: b'{"key":"app/counter","version"' in first_relay.from_server, "the first write to be applied")
    paused.send_signal(signal.SIGSTOP)
    successor = counters.start(2, *cluster.endpoints)
    assert successor.wait(READY_TIMEOUT_S) == 0
    retry_relay.heal()
    paused.send_signal(signal.SIGCONT)

    counters.assert_counted_to(4, paused, successor)
    written = [re.search(rb'"app/counter","version":"\w+"', relay.from_server) for relay in (first_relay, retry_relay)]
    assert written[0][0] == written[1][0]
    assert re.search(rb"(?is)idempotency=logged .*idempotency-key: \w{8}-\w{4}-7", first_relay.from_clients)


@pytest.mark.extended
def test_holder_renews_its_lease_and_writes_nothing_under_a_lost_grant(counters: Counters) -> None:
    """No other holder uses the key, so the node would accept the old fencing token."""
    relay = counters.relay("n1")
    _, read_may_pass = hold_back(relay, lambda request: request.startswith(b"GET /v1/kv/"))

    def call_lock(method: str, route: str, **body: object) -> dict:
        return call_with_token(counters.cluster, "n1", ROOT_TOKEN, method, f"{route}/app/counter-lock", **body).json()

    holder = counters.start(1, relay.address)
    wait_until(lambda: relay.from_clients.count(b"PUT /v1/locks/") > 4, "renewals for longer than one lease")
    fence = call_lock("GET", "/v1/locks")["fence"]
    call_lock("POST", "/v1/break-lock", fences=[fence])
    wait_until(lambda: b'"code":"lock-lost"' in relay.from_server, "a renewal to be rejected")
    reads = relay.from_clients.count(b"GET /v1/kv/")
    wait_until(lambda: relay.from_clients.count(b"GET /v1/kv/") > reads + 1, "the holder to have run since then")
    read_may_pass.set()

    counters.assert_counted_to(1, holder)
    written_with = re.findall(rb"(?is)PUT /v1/kv/.*?kv-fence: [^=]+=(\d+)", relay.from_clients)
    assert min(map(int, written_with)) > fence
