"""Tests of which holders the console and the command line name as stuck."""

import json
import subprocess
from contextlib import closing
from http.client import HTTPConnection

import pytest
from playwright.sync_api import Page, expect

from tests.support.cluster_harness import ClusterHarness, clean_environment, kvstore_command
from tests.support.console import AS_ROOT, call_as_root, card, follow, sign_in
from tests.support.tokens import ROOT_TOKEN


@pytest.mark.extended
def test_only_the_holder_that_missed_its_renewal_is_stuck(page: Page, cluster: ClusterHarness) -> None:
    sign_in(page)
    for owner, ttl in (("healthy", "10m"), ("dead", "45s")):
        assert call_as_root(cluster, "POST", "/v1/locks/pool", {"owner": owner, "ttl": ttl, "permits": 2}).status == 201
    with closing(HTTPConnection(cluster.http_address("n1"))) as waiter:
        waiter.request("POST", "/v1/locks/pool", json.dumps({"owner": "next", "wait": "5m", "permits": 2}), AS_ROOT)
        finding = card(page, "1 lock may be stuck")
        expect(finding).to_contain_text("pool has been held by dead")
        expect(finding.locator(".badge")).to_have_text("warning")
        follow(page, "pool")
        expect(page.get_by_role("row").filter(has_text="may be stuck")).to_contain_text(["dead"])
        expect(page.get_by_text("may be stuck")).to_have_count(1)
        environment = clean_environment(KVSTORE_ENDPOINTS=cluster.url("n1"), KVSTORE_TOKEN=ROOT_TOKEN)
        command = kvstore_command("lock", "list")
        listed = subprocess.run(command, env=environment, capture_output=True, text=True, check=True, timeout=60)
    assert listed.stderr.startswith("Lock may be stuck: dead (fence ")
    (lock,) = json.loads(listed.stdout)["locks"]
    assert [holder["owner"] for holder in lock["holders"] if holder.get("stuck")] == ["dead"]
