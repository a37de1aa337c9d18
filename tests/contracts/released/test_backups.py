"""The backups of every release can be checked and restored."""

import json
import operator
import ssl
from dataclasses import replace
from pathlib import Path

import pytest

from tests.contracts.released.contents import (
    assert_policies_set_the_consistency,
    assert_rate_is_limited,
    assert_renewals_use_no_quota,
    assert_same_keys,
    assert_same_policies_and_histories,
    assert_same_quotas_and_fence_floor,
    assert_same_votes_fences_and_tokens,
    list_node,
)
from tests.contracts.released.facts import command_facts, json_facts, metric_facts, response_facts
from tests.contracts.released.pins import assert_pinned_facts_hold
from tests.contracts.released.sample import run_ok
from tests.support.cli_runner import Cli
from tests.support.tiers import extended, quick_first

pytestmark = pytest.mark.cluster

NODE_FLAGS = (
    *("--tls-cert", "certs/n1.pem", "--tls-key", "certs/n1-key.pem", "--tls-client-ca", "certs/ca.pem"),
    *("--peer-tls-ca", "certs/ca.pem", "--audit-log", "audit.log"),
)
CLIENT_VARIABLES = {"KVSTORE_CA": "certs/ca.pem", "KVSTORE_CERT": "certs/app.pem", "KVSTORE_KEY": "certs/app-key.pem"}


@pytest.mark.parametrize("name", quick_first(1, ["full.kvbackup", "incremental.kvbackup"]))
def test_backup_is_restored_into_a_node_with_tls_and_tokens(open_sample, name):
    sample = open_sample("4ccdb3c")
    facts = {
        "kvstore certs n1=127.0.0.1 --client app": command_facts(run_ok("certs", "n1=127.0.0.1", "--client", "app"))
    }
    tls = ssl.create_default_context(cafile="certs/ca.pem")
    tls.load_cert_chain("certs/app.pem", "certs/app-key.pem")
    node = sample.start_empty_node(*NODE_FLAGS, tls=tls)
    cli = Cli([node.url], CLIENT_VARIABLES)

    facts["kvstore backup check"] = command_facts(run_ok("backup", "check", f"data/{name}"))
    restored = cli("restore", f"data/{name}", "--keep-tokens", KVSTORE_TOKEN_FILE="data/root.token")
    assert restored.code == 0, restored.err
    facts["kvstore restore"] = command_facts(restored)
    assert_same_keys(sample.expected["backups"][name], lambda: list_node(node), operator.gt)
    assert_same_votes_fences_and_tokens(node, sample.expected)

    token = sample.expected["tokens"]["reader"]["secret"]
    anonymous, reader = replace(node, token=""), replace(node, token=token)
    facts["GET /v1/kv/app/name (no token)"] = response_facts(anonymous.call("GET", "/v1/kv/app/name"))
    facts["PUT /v1/kv/app/name (no permission)"] = response_facts(reader.call("PUT", "/v1/kv/app/name", b""))
    denied = cli("put", "app/name", "late", KVSTORE_TOKEN=token)
    facts["kvstore put app/name late (no permission)"] = command_facts(denied)
    facts["kvstore token whoami"] = command_facts(cli("token", "whoami", KVSTORE_TOKEN=token))
    audit_log = map(json.loads, Path("audit.log").read_text().splitlines())
    facts["the audit log"] = [fact for line in audit_log if line.get("method") == "PUT" for fact in json_facts(line)]
    assert_pinned_facts_hold(name, facts | metric_facts(node.call("GET", "/metrics")))


@pytest.mark.extended
def test_encrypted_backup_is_restored_only_with_its_key(open_sample):
    sample = open_sample("c600f83")
    name = "encrypted.kvbackup"
    Path("other.key").write_text("ab" * 32)
    key_flag = "--encryption-key-file=data/backup.key"
    cases = {"its key": [key_flag], "no key": [], "another key": ["--encryption-key-file=other.key"]}
    facts = {
        f"kvstore backup check ({case})": command_facts(Cli([])("backup", "check", f"data/{name}", *flags))
        for case, flags in cases.items()
    }
    node = sample.start_empty_node()
    restored = run_ok(
        "restore", f"data/{name}", "--keep-tokens", key_flag, KVSTORE_ENDPOINTS=node.url, KVSTORE_TOKEN=node.token
    )
    assert_same_keys(sample.expected["backups"][name], lambda: list_node(node), operator.gt)
    assert_same_votes_fences_and_tokens(node, sample.expected)
    assert_pinned_facts_hold(name, facts | {"kvstore restore": command_facts(restored)})


@pytest.mark.parametrize(
    ("commit", "name"),
    [
        extended("32bb0d1", "full.kvbackup"),
        extended("32bb0d1", "later.kvbackup"),
        extended("f5cd2a7", "full.kvbackup"),
        extended("d637f23", "full.kvbackup"),
        extended("ac93259", "full.kvbackup"),
        extended("5c0f149", "full.kvbackup"),
        ("948b689", "full.kvbackup"),
    ],
)
def test_backup_restores_policies_histories_and_rate_limits(open_sample, commit, name):
    """In f5cd2a7, one history has pages, one was erased, and one has a period without a policy."""
    sample = open_sample(commit)
    expected = sample.expected["backups"][name]
    run_ok("backup", "check", f"data/{name}")
    node = sample.start_empty_node()
    run_ok("restore", f"data/{name}", "--keep-tokens", KVSTORE_ENDPOINTS=node.url, KVSTORE_TOKEN=node.token)
    assert_same_keys(expected["keys"], lambda: list_node(node), operator.gt)
    assert_same_votes_fences_and_tokens(node, sample.expected)
    assert_same_policies_and_histories(node, expected["recorded"])
    if "retired" in sample.expected:
        assert_same_quotas_and_fence_floor(node, sample.expected)
    if commit == "948b689":
        assert_policies_set_the_consistency(node)
    if commit == "ac93259":
        assert_renewals_use_no_quota(node)
    if "importer" in sample.expected["tokens"]:
        assert_rate_is_limited(node, sample.expected["tokens"]["importer"])
