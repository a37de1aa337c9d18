"""A cache in front of a database, in which a slow reader cannot store a stale row.

On a cache miss, the reader writes an empty placeholder before it queries the database. It then stores the row only if
that placeholder is unchanged. A writer deletes the key after it updates the row, which also removes any placeholder. So
a row that was read before an update is never cached after it.
"""

import sqlite3
from contextlib import closing, suppress

import kvstore

TTL_S = 60
"""Limits how long a stale row stays cached if a writer crashes between updating the row and deleting the key."""


def price_of(client: kvstore.Client, database: sqlite3.Connection, item: str) -> tuple[int, str]:
    """Return an item's price, and whether it came from the "cache" or the "database"."""
    key = f"cache/price/{item}"
    found = client.get(key)
    if found is not None and found.value:
        return int(found.value), "cache"
    placeholder = found or client.put(key, "", ttl=TTL_S)
    (price,) = database.execute("SELECT price FROM prices WHERE item = ?", [item]).fetchone()
    with suppress(kvstore.VersionMismatch):  # The row has changed, or another reader filled the cache first.
        client.put(key, str(price), if_match=placeholder, keep_ttl=True)
    return price, "database"


def set_price(client: kvstore.Client, database: sqlite3.Connection, item: str, price: int) -> None:
    with database:
        database.execute("REPLACE INTO prices VALUES (?, ?)", [item, price])
    client.delete(f"cache/price/{item}")


def main() -> None:
    client = kvstore.connect(timeout=30, consistency="strong")
    with client, closing(sqlite3.connect(":memory:")) as database:
        database.execute("CREATE TABLE prices (item TEXT PRIMARY KEY, price INTEGER)")
        for new_price in range(1, 6):
            set_price(client, database, "tea", new_price)
            for _ in range(3):
                price, source = price_of(client, database, "tea")
                assert price == new_price
                print(f"tea costs {price}, says the {source}")


if __name__ == "__main__":
    main()
