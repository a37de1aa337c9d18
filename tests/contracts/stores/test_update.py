"""update() can keep the time to live and the content type of the value that it replaces."""

KEEP = {"keep_ttl": True, "keep_content_type": True}


def append_x(found):
    return "x" if found is None else found.text + "x"


def test_update_can_keep_the_ttl_and_the_content_type(db, key):
    for ttl, content_type in ((600, "text/csv"), (9_000, "text/html")):  # only the first call creates the key
        db.update(key, append_x, ttl=ttl, content_type=content_type, **KEEP)
    found = db.get(key)
    assert (found.text, found.content_type) == ("xx", "text/csv")
    assert 0 < found.expires_in <= 601
    db.update(key, append_x)
    found = db.get(key)
    assert (found.text, found.content_type, found.expires_in) == ("xxx", "application/octet-stream", None)


async def test_async_update_keeps_the_ttl_and_the_content_type_independently(client, key):
    await client.put(key, "x", ttl=600, content_type="text/csv")
    await client.update(key, append_x, keep_ttl=True, content_type="text/html")
    found = await client.get(key)
    assert (found.content_type, 0 < found.expires_in <= 601) == ("text/html", True)
    await client.update(key, append_x, keep_content_type=True)
    found = await client.get(key)
    assert (found.text, found.content_type, found.expires_in) == ("xxx", "text/html", None)
