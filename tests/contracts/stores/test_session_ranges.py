"""A session lists, counts and batches on every store, and its writes in a batch extend it."""

import kvstore
from kvstore import Delete, Incr, Put


async def test_session_of_a_namespace_lists_the_writes_of_its_batch(client: kvstore.AsyncClient) -> None:
    shop = client.namespace("shop/")
    session = shop.session(consistency="weak")
    empty = session.header
    await session.put_many({"cart/a": b"1", "cart/b": b"2"})
    assert session.header != empty
    await session.batch([Delete("cart/a"), Incr("cart/c", 3), Put("other", b"")], consistency="weak")
    later = shop.session(session.header, consistency="weak")
    assert [(entry.key, entry.value) async for entry in later.list("cart/", values=True)] == [
        ("cart/b", b"2"),
        ("cart/c", b"3"),
    ]
    assert await later.count("cart/") == 2
    assert [*await later.get_many(["cart/a", "cart/b"])] == ["cart/b"]
