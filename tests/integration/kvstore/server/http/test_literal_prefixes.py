"""A prefix that looks like a pattern or a list is refused, unless the caller says that it is literal."""

import asyncio
from pathlib import Path
from urllib.parse import urlencode

import pytest

import kvstore
from kvstore.cli.common.errors import ExitCode
from tests.integration.kvstore.server.http.in_process_node import HttpNode
from tests.integration.kvstore.server.http.test_token_renewal import call, create, node
from tests.support.cli_runner import Cli
from tests.support.tokens import ROOT_TOKEN

__all__ = ["node"]

LISTS = (
    *("read:shop/ write:shop/", "read:shop/* write:shop/*", "read:shop WRITE:shop", "read:shop/;lock:shop/"),
    *("read:shop, write :shop", "read:shop/ write", "read:shop/ cart/", "read:shop/,cart/"),
)


async def run(node: HttpNode, *arguments: str, token: str = ROOT_TOKEN):
    cli = Cli([f"http://127.0.0.1:{node.port}"], {"KVSTORE_TOKEN": token})
    return await asyncio.to_thread(cli, *arguments)


async def test_policy_for_a_pattern_needs_literal_but_its_removal_does_not(node: HttpNode) -> None:
    for prefix in ("shop/*", "*", "shop/*/orders/", "shop/ ", " shop/"):
        path = f"/v1/policies?{urlencode({'prefix': prefix})}"
        for method in ("PUT", "PATCH"):
            refused = await call(node, ROOT_TOKEN, method, path, keys_max=5)
            assert (refused.status, refused.json["parameter"]) == (400, "prefix")
        assert (await call(node, ROOT_TOKEN, "GET", "/v1/policies")).json["policies"] == []
        assert (await call(node, ROOT_TOKEN, "PUT", f"{path}&literal=true", keys_max=5)).json["prefix"] == prefix
        assert (await call(node, ROOT_TOKEN, "DELETE", path)).json["removed"]
    assert (await call(node, ROOT_TOKEN, "PUT", "/v1/policies?prefix=my+files/", keys_max=5)).status == 200


async def test_several_permissions_in_one_string_need_literal(node: HttpNode) -> None:
    for text in LISTS:
        refused = await call(node, ROOT_TOKEN, "POST", "/v1/tokens", name="app", allow=[text])
        assert (refused.status, "several permissions" in refused.json["detail"]) == (400, True), text
    created = await call(node, ROOT_TOKEN, "POST", "/v1/tokens", name="app", allow=LISTS, literal=True)
    assert created.json["allow"] == [*LISTS]
    plain = ["read:my files/", "read:how to write/", "read:a / b/", "read:proofread:"]
    assert (await call(node, ROOT_TOKEN, "POST", "/v1/tokens", name="plain", allow=plain)).json["allow"] == plain


@pytest.mark.parametrize(("literal", "status"), [(False, 200), (True, 403)])
async def test_literal_star_is_no_wildcard(node: HttpNode, literal: bool, status: int) -> None:
    token = await create(node, "app", "read:shop/*", literal=literal)
    assert (await call(node, token, "GET", "/v1/kv?prefix=shop/*")).status == 200
    assert (await call(node, token, "GET", "/v1/kv?prefix=shop/a")).status == status


@pytest.mark.extended
async def test_commands_need_literal_only_to_create(node: HttpNode, tmp_path: Path) -> None:
    for command in (
        ("policy", "set", "shop/*", "--keys-max=5"),
        ("policy", "update", "shop/*", "--keys-max=6"),
        ("token", "create", "app", f"--allow={LISTS[0]}", "--allow=read:cart/"),
    ):
        refused = await run(node, *command)
        assert (refused.code, "literal" in refused.err) == (ExitCode.USAGE, True), refused.err
        accepted = await run(node, *command, "--literal")
        assert accepted.code == 0, accepted.err
    token = accepted.out.decode().strip()
    exported = await run(node, "export", "--prefix=cart/", str(tmp_path / "cart.jsonl"), token=token)
    assert exported.code == 0, exported.err
    assert (await run(node, "token", "revoke", "app")).code == 0

    file, url = f"file:{tmp_path / 'copy.db'}", f"http://127.0.0.1:{node.port}"
    assert (copied := await run(node, "copy", url, file, "--policies")).code == 0, copied.err
    assert (await run(node, "policy", "remove", "shop/*", "-o", "json")).json()["removed"]
    assert (copied := await run(node, "copy", file, url, "--policies")).code == 0, copied.err
    async with kvstore.connect_async(url, token=ROOT_TOKEN) as client:
        assert [(each.prefix, each.keys_max) for each in await client.policies()] == [("shop/*", 6)]
