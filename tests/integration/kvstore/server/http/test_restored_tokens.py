"""Tests that a restore over plain HTTP lets the backup's access tokens work only on request."""

import time
from base64 import b64encode
from pathlib import Path

import pytest

from kvstore.cluster.model.keys import TOKENS_KEY
from kvstore.server.auth import tokens
from kvstore.server.auth.expiry import DAY_MS
from tests.integration.kvstore.server.http.in_process_node import HttpNode, StartNode
from tests.integration.kvstore.server.http.test_token_renewal import call
from tests.support.tokens import ROOT_TOKEN

CURRENT, OLD = tokens.new_secret(), tokens.new_secret()


@pytest.fixture
async def node(start_node: StartNode, tmp_path: Path) -> HttpNode:
    (tmp_path / "root").write_text(ROOT_TOKEN)
    return await start_node(root_token_file=tmp_path / "root")


async def restore_tokens(node: HttpNode, **fields) -> None:
    current = tokens.TokenRecord("shop", tokens.digest_of(CURRENT), (), offline_ms=DAY_MS)
    old = tokens.TokenRecord("shop", tokens.digest_of(OLD), (), expires_ms=int(1000 * time.time()) + DAY_MS)
    entry = [b64encode(TOKENS_KEY).decode(), 0, b64encode(tokens.encode([tokens.Token(current, (old,))])).decode()]
    for entries in ([], [entry]):
        response = await call(node, ROOT_TOKEN, "POST", "/v1/restore", backup="monday", entries=entries, **fields)
        assert response.status == 200


async def statuses(node: HttpNode) -> list[int]:
    return [(await call(node, secret, "GET", "/v1/whoami")).status for secret in (CURRENT, OLD)]


async def test_restored_token_works_once_it_is_extended_and_its_old_secret_never_does(node: HttpNode) -> None:
    await restore_tokens(node)
    assert await statuses(node) == [401, 401]

    assert (await call(node, ROOT_TOKEN, "PATCH", "/v1/tokens/shop", expires="never", grace="1d")).status == 200
    assert await statuses(node) == [200, 401]


async def test_interrupted_restore_can_be_repeated_with_keep_tokens(node: HttpNode) -> None:
    await restore_tokens(node)
    await restore_tokens(node, keep_tokens=True)

    (token,) = (await call(node, ROOT_TOKEN, "GET", "/v1/tokens")).json["tokens"]
    assert (token["expires_at"], len(token["old_secrets_expire_at"])) == (None, 1)
