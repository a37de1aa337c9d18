"""The examples' request functions keep a weak write weak, and never repeat an increment that may have been applied."""

from __future__ import annotations

import socket
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import kvstore
from tests.support.cluster_harness import ClusterHarness, clean_environment
from tests.support.relay import Relay, http_error
from tests.support.repository import ROOT
from tests.support.requirements import require_program
from tests.support.tiers import extended

JAVASCRIPT_MAIN = """
const session = {};
const signal = process.env.ONE_ATTEMPT && AbortSignal.abort();
for (const line of process.argv.slice(2)) {
  console.log(String(await request(...line.split(" "), { session, signal }).catch((error) => error.code)));
}
"""
GO_MAIN = """
// oneAttempt is cancelled when Do first checks it, which is after the first attempt.
type oneAttempt struct {
	context.Context
	cancel func()
}

func (c oneAttempt) Err() error {
	c.cancel()
	return c.Context.Err()
}

func main() {
	client, session := &Client{Nodes: strings.Split(os.Getenv("KVSTORE_ENDPOINTS"), ",")}, "new"
	for _, line := range os.Args[1:] {
		method, path, _ := strings.Cut(line, " ")
		ctx, cancel := context.WithCancel(context.Background())
		if os.Getenv("ONE_ATTEMPT") != "" {
			ctx = oneAttempt{ctx, cancel}
		}
		body, err := client.Do(ctx, Request{Method: method, Path: path, Session: &session})
		if err != nil {
			body = []byte(err.(*Problem).Code)
		}
		fmt.Println(string(body))
	}
}
"""
Send = Callable[..., list[str]]


@pytest.fixture(scope="module", params=[extended("javascript"), extended("go")])
def send(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Send:
    """Return a function that sends requests such as "GET /path" in one session, and returns the bodies or codes."""
    directory = tmp_path_factory.mktemp("example")
    if request.param == "javascript":
        functions = (ROOT / "examples/locked_counter.mjs").read_text("utf-8").partition("const [increments")[0]
        (source := directory / "main.mjs").write_text(functions + JAVASCRIPT_MAIN)
        program: list[str | Path] = [require_program("node"), source]
    else:
        functions = (ROOT / "examples/locked_counter.go").read_text("utf-8").partition("func main()")[0]
        (source := directory / "main.go").write_text(functions + GO_MAIN)
        program = [directory / "main"]
        build = [require_program("go"), "build", "-o", *program, source]
        subprocess.run(build, check=True, env=clean_environment(GOCACHE=str(directory / "cache")))

    def run(endpoints: list[str], *lines: str, **variables: str) -> list[str]:
        environment = clean_environment(KVSTORE_ENDPOINTS=",".join(endpoints), **variables)
        return subprocess.check_output([*program, *lines], text=True, env=environment).splitlines()

    return run


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with ClusterHarness(tmp_path_factory.mktemp("node"), nodes=1, replicas=1) as cluster:
        with kvstore.connect(cluster.endpoints) as client:
            client.set_policy("carts/", consistency="weak")
        yield cluster.url("n1")


def test_write_has_the_level_of_its_request_or_its_prefix(send: Send, node: str) -> None:
    named, by_policy, by_default = send([node], "PUT /v1/kv/a?consistency=weak", "PUT /v1/kv/carts/a", "PUT /v1/kv/a")
    assert '"consistency":"weak"' in named
    assert '"consistency":"weak"' in by_policy
    assert '"consistency":"strong"' in by_default


def test_weak_increment_whose_response_was_lost_is_not_repeated(send: Send, node: str, tmp_path: Path) -> None:
    with Relay(node) as relay:
        relay.fail_after(lambda request: request.startswith(b"POST"), http_error(502))
        path = f"/v1/incr/{tmp_path.name}?consistency=weak"
        lost, second = send([relay.address, node], f"POST {path}", f"POST {path}")
    assert lost == "outcome-unknown"
    assert '"value":2,' in second


def test_request_that_gives_up_is_unknown_only_if_it_may_have_written(send: Send, node: str) -> None:
    lines = "GET /v1/kv/a", "POST /v1/incr/given-up?consistency=weak", "PUT /v1/kv/a"
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        assert send([f"http://127.0.0.1:{refusing.getsockname()[1]}"], *lines, ONE_ATTEMPT="1") == ["unavailable"] * 3
    with Relay(node) as relay:
        relay.fail_all(http_error(502))
        assert send([relay.address], *lines, ONE_ATTEMPT="1") == ["unavailable", "outcome-unknown", "outcome-unknown"]


def test_weak_put_whose_response_was_lost_is_repeated(send: Send, node: str, tmp_path: Path) -> None:
    with Relay(node) as relay:
        relay.fail_after(lambda request: request.startswith(b"PUT"), http_error(502))
        lines = f"PUT /v1/kv/set/{tmp_path.name}/a?consistency=weak", f"GET /v1/count?prefix=set/{tmp_path.name}/"
        written, count = send([relay.address, node], *lines)
    assert '"consistency":"weak"' in written
    assert count == '{"count":1}'
