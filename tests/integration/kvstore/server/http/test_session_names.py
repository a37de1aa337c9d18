"""The text of a session, which applications put in cookies, shows its key names only to the token that wrote it."""

import hmac
import struct
import zlib
from base64 import urlsafe_b64decode
from contextlib import suppress
from pathlib import Path

import pytest

import kvstore
from kvstore.api.headers.sessions import HEADER, KEY_HEADER
from kvstore.cluster.model.sessions import SessionVersions
from tests.integration.kvstore.server.http.in_process_node import HttpNode, StartNode
from tests.integration.kvstore.server.http.test_access import ROOT, bearer, create_token, wait_for_token_table

NAME = "reset/SECRET"


@pytest.fixture
async def secured_node(start_node: StartNode, tmp_path: Path) -> HttpNode:
    (tmp_path / "root").write_text(ROOT)
    node = await start_node(root_token_file=tmp_path / "root")
    await wait_for_token_table(node)
    return node


def is_readable(text: str) -> bool:
    """Return True if the text has the name as plain or compressed bytes."""
    packed = urlsafe_b64decode(text.removeprefix("v1.") + "==")
    data = b"".join(chunk for _, chunk in struct.iter_unpack("6s8s", packed))
    with suppress(zlib.error):
        data += zlib.decompressobj(-zlib.MAX_WBITS).decompress(data)
    return b"SECRET" in packed + data


def names_in(text: str, encryption_key: bytes) -> list[str]:
    session = SessionVersions(text)
    session.use_encryption_key(encryption_key)
    return [name.decode() for name in session.named_keys()]


async def key_of(node: HttpNode, headers: dict[str, str]) -> bytes:
    response = await node.request("GET", "/v1/kv/none", headers=headers | {HEADER: "new", KEY_HEADER: "?"})
    return bytes.fromhex(response.headers[KEY_HEADER])


def key_from(node: HttpNode, secret: str) -> bytes:
    """Pin the derivation, on which the nodes of different releases must agree."""
    cluster_id = node.server.service.view.topology.cluster_id
    return hmac.digest(secret.encode(), f"session names {cluster_id}".encode(), "sha256")


async def test_only_the_same_token_decrypts_a_returned_text(secured_node: HttpNode) -> None:
    node = secured_node
    written = await node.request("PUT", f"/v1/kv/{NAME}", data=b"1", headers=bearer(ROOT) | {HEADER: "new"})
    text, visitor = written.headers[HEADER], bearer(await create_token(node, "read:"))
    assert KEY_HEADER not in written.headers
    assert not is_readable(text)
    assert await key_of(node, bearer(ROOT)) == key_from(node, ROOT)
    assert names_in(text, key_from(node, ROOT)) == [NAME]
    assert names_in(text, await key_of(node, visitor)) == []
    listed = await node.request("GET", "/v1/kv?prefix=reset/&consistency=weak", headers=visitor | {HEADER: text})
    assert (listed.status, NAME.encode() in listed.body) == (200, True)
    assert names_in(listed.headers[HEADER], await key_of(node, visitor)) == []
    refused = await node.request("GET", "/v1/kv/none", headers={HEADER: text, KEY_HEADER: "?"})
    assert (refused.status, KEY_HEADER in refused.headers) == (401, False)


async def test_key_without_tokens_does_not_follow_from_the_cluster_id(node: HttpNode) -> None:
    assert await key_of(node, {}) != key_from(node, "")


async def test_key_of_a_cluster_without_tokens_follows_from_its_secret(start_node: StartNode) -> None:
    node = await start_node(members=3, cluster_secret=b"s" * 32)
    assert await key_of(node, {}) == key_from(node, "s" * 32)


async def test_exported_text_has_every_name_encrypted_whatever_the_first_call_is(secured_node: HttpNode) -> None:
    node = secured_node
    async with kvstore.connect_async(f"http://127.0.0.1:{node.port}", token=ROOT) as client:
        await client.put(f"{NAME}/gone", "1")
        await client.delete(f"{NAME}/gone")
        calls = {
            "put": lambda session, key: session.put(key, "1"),
            "incr": lambda session, key: session.incr(key, consistency="weak"),
            "batch": lambda session, key: session.put_many({key: "1"}),
            "gone": lambda session, key: session.get(key),
        }
        text, used = None, []
        for name, call in calls.items():
            session = client.session(text, consistency="weak")
            used.append(f"{NAME}/{name}")
            await call(session, used[-1])
            text = session.header
            assert not is_readable(text)
            assert names_in(text, key_from(node, ROOT)) == sorted(used)


async def test_text_of_a_local_file_has_no_names(tmp_path: Path) -> None:
    async with kvstore.connect_async(tmp_path / "store.db") as client:
        session = client.session()
        await session.put(NAME, "1")
        assert len(urlsafe_b64decode(session.header.removeprefix("v1.") + "==")) == struct.calcsize("6s8s")
