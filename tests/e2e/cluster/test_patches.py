"""Tests JSON merge patches on real nodes, through HTTP, Python and the command line."""

import json
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest
import requests

import kvstore
from tests.support.cluster_harness import clean_environment, kvstore_command, wait_until
from tests.support.faulty_links import ProxiedCluster

PATCH_TYPE = {"Content-Type": "application/merge-patch+json"}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with ProxiedCluster(tmp_path_factory.mktemp("patches"), 3) as started:
        yield started


@pytest.fixture
def client(cluster):
    with kvstore.connect(cluster.url("n1")) as connected:
        yield connected


def patch(cluster, key, body, node="n1", headers=None, **query):
    url, query = cluster.url(node, f"/v1/kv/{key}"), {name.replace("_", "-"): value for name, value in query.items()}
    return requests.patch(url, body, params=query, headers=PATCH_TYPE | (headers or {}), timeout=30)


def test_strong_patch_takes_conditions_and_returns_the_document(cluster, client):
    written = client.put("strong", '{"price": 1.10, "old": 1}', ttl=1_000)
    stale = patch(cluster, "strong", '{"a":1}', headers={"If-Match": '"0000000000000001"'})
    assert (stale.status_code, stale.json()["code"]) == (412, "version-mismatch")
    tags = {"If-Match": f'"0000000000000001", "{written.version}"', "Idempotency-Key": "strong-1"}
    first, retry = (patch(cluster, "strong", '{"old":null}', headers=tags, return_document="true") for _ in range(2))
    assert b'"document":{"price":1.10}' in first.content
    assert (retry.content, retry.headers["Idempotent-Replayed"]) == (first.content, "true")
    assert 900 < client.get("strong").expires_in <= 1_000


@pytest.mark.parametrize(
    ("body", "options", "status", "code", "cause"),
    [
        ("[1]", {}, 400, "bad-parameter", "of the type array"),
        ("{}", {"headers": {"Content-Type": "application/json-patch+json"}}, 415, "unsupported-media-type", "merge"),
        ("{}", {"ttl": "1m"}, 400, "bad-parameter", "does not accept"),
        ("{}", {"consistency": "weak", "w": "local"}, 400, "bad-parameter", "local"),
        ("{}", {"consistency": "weak", "return_document": "true"}, 400, "needs-strong", "returns the document"),
        ("{}", {}, 409, "not-an-object", "of the type str"),
        ("{}", {"consistency": "weak"}, 409, "not-an-object", "of the type str"),
    ],
)
def test_refusal_names_its_cause(cluster, client, body, options, status, code, cause):
    client.put("text", '"text"', w="all")
    problem = patch(cluster, "text", body, **options).json()
    assert (problem["status"], problem["code"], cause in problem["detail"]) == (status, code, True), problem
    assert client.get("text").text == '"text"'


def test_higher_w_makes_a_weak_patch_strong(client):
    receipt = client.patch("raised", {"a": 1}, consistency="weak", w=2).receipt
    assert (receipt.level, receipt.needed, client.get("raised").json()) == ("strong", 2, {"a": 1})


def test_concurrent_strong_patches_of_one_document_all_apply(cluster, client):
    def edit(number):
        response = patch(cluster, "hot", json.dumps({str(number): number}), f"n{1 + number % 3}")
        assert response.ok, response.text
        return response.json()["version"]

    with ThreadPoolExecutor(16) as pool:
        versions = [*pool.map(edit, range(200))]
    assert len({*versions}) == 200
    assert client.get("hot").json() == {str(number): number for number in range(200)}


def test_write_after_a_weak_patch_of_the_same_client_comes_later(cluster):
    with kvstore.connect([cluster.url(name) for name in ("n1", "n2", "n3")]) as client:
        for number in range(6):
            client.put(key := f"ordered/{number}", "{}")
            for _ in range(2):
                client.patch(key, {"a": "weak"}, consistency="weak")
            if number % 2:
                client.put(key, '{"a": "strong"}')
            else:
                client.patch(key, {"a": "strong"})
        assert {each.json()["a"] for each in client.list("ordered/", values=True)} == {"strong"}


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_command_reads_a_patch_as_editors_save_it(cluster, tmp_path, encoding):
    (path := tmp_path / "patch.json").write_text('{\r\n"name": "Zoë"\r\n}\r\n', encoding, newline="")
    command = kvstore_command("patch", encoding, f"@{path}", "--return-document", "--endpoints", cluster.url("n1"))
    result = subprocess.run(command, capture_output=True, env=clean_environment(), timeout=60, check=True)
    assert result.stdout.strip().decode() == '{"name":"Zoë"}'


def test_edits_of_different_fields_survive_a_partition(cluster, client):
    client.put("profile", '{"kept": true}', w="all")
    cluster.cut(["n1"], ["n2", "n3"])
    for number in range(300):
        node = f"n{1 + number % 3}"
        assert patch(cluster, "profile", json.dumps({node: {str(number): 1}}), node, consistency="weak").ok
    session = client.session(consistency="weak")
    session.patch("cut", {"a": 1}, consistency="weak")
    session.put("cut", '{"b": 1}')
    assert (len(session.get("profile").json()["n1"]), session.get("cut").json()) == (100, {"b": 1})
    cluster.heal()
    expected = {f"n{1 + first}": dict.fromkeys(map(str, range(first, 300, 3)), 1) for first in range(3)}
    with kvstore.connect(cluster.url("n2")) as other:
        wait_until(lambda: other.get("profile").json() == expected | {"kept": True}, "all patches are delivered")
        assert other.session(session.header).get("cut").json() == {"b": 1}
