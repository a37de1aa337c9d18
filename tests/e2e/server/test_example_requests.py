"""The examples' request functions keep a weak write weak, apply a write once, and never deny one that was applied."""

import json
import re
import socket
import subprocess
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest

import kvstore
from tests.support.cluster_harness import ClusterHarness, clean_environment
from tests.support.http_client import Client
from tests.support.relay import Relay, http_error, is_write
from tests.support.repository import ROOT
from tests.support.requirements import require_program
from tests.support.tiers import extended

JAVASCRIPT_MAIN = """
const session = {};
const headers = JSON.parse(process.env.HEADERS ?? "{}");
const signal = process.env.ONE_ATTEMPT && AbortSignal.abort();
for (const line of process.argv.slice(2)) {
  console.log(String(await request(...line.split(" "), { headers, session, signal }).catch((error) => error.code)));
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
	var headers map[string]string
	_ = json.Unmarshal([]byte(os.Getenv("HEADERS")), &headers)
	for _, line := range os.Args[1:] {
		method, path, _ := strings.Cut(line, " ")
		ctx, cancel := context.WithCancel(context.Background())
		if os.Getenv("ONE_ATTEMPT") != "" {
			ctx = oneAttempt{ctx, cancel}
		}
		body, err := client.Do(ctx, Request{Method: method, Path: path, Headers: headers, Session: &session})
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


def problem(status: int, **fields: str) -> bytes:
    response = http_error(status, json.dumps({"detail": "Refused.", **fields}))
    return response.replace(b"\r\n", b"\r\nContent-Type: application/problem+json\r\n", 1)


@pytest.mark.parametrize("line", ["PUT /v1/kv/resent", "DELETE /v1/kv/resent", "POST /v1/incr/resent/count"])
@pytest.mark.parametrize(("status", "code"), [(503, "overloaded"), (401, "unauthenticated")])
def test_refusal_of_a_resent_write_does_not_deny_it(send: Send, node: str, line: str, status: int, code: str) -> None:
    with Relay(node) as relay:  # The read leaves an open connection, on which Go resends the write.
        relay.fail_after(is_write, then=problem(status, code=code, outcome="not-applied"))
        assert send([relay.address], "GET /v1/count", line, ONE_ATTEMPT="1")[1] == "outcome-unknown"


@pytest.mark.parametrize("path", ["/v1/incr/{}?consistency=weak", "/v1/incr/carts/{}", "/v1/append/carts/{}"])
def test_copy_of_a_weak_change_gets_the_first_result(send: Send, node: str, tmp_path: Path, path: str) -> None:
    with Relay(node) as relay:
        (first,) = send([relay.address], f"POST {path.format(tmp_path.name)}")
    target = re.findall(r"POST (\S+)", relay.from_clients.decode())[-1]
    with closing(Client(node.removeprefix("http://"))) as client:
        copy = client.call("POST", target)
    assert (copy.headers["idempotent-replayed"], copy.json()) == ("true", json.loads(first))


def test_idempotency_key_of_the_caller_is_kept(send: Send, node: str, tmp_path: Path) -> None:
    line, headers = f"POST /v1/incr/carts/{tmp_path.name}", json.dumps({"Idempotency-Key": str(tmp_path)})
    assert [json.loads(body)["value"] for body in send([node], line, line, HEADERS=headers)] == [1, 1]
