"""A WSGI application that reads its feature flags and its prices on every request, without asking the store.

Run this file for a demonstration, or serve it with `gunicorn "feature_flags:create_app()"`.
"""

import threading
import zlib
from dataclasses import dataclass
from http.client import HTTPConnection
from pathlib import Path
from tempfile import TemporaryDirectory
from wsgiref.simple_server import make_server
from wsgiref.types import StartResponse, WSGIEnvironment

import kvstore


@dataclass(frozen=True)
class Flag:
    percent: int = 0
    """The share of all users for whom the flag is on."""
    users: frozenset[str] = frozenset()
    """The users for whom it is always on."""


class Shop:
    def __init__(self, client: kvstore.Client, cache: Path) -> None:
        """With the files in `cache`, a new worker can start during an outage, and knows the last valid values."""
        # In an outage, an old flag is better than none. An old price is not.
        self.flags = client.mirror("shop/flags/", cache_file=cache / "flags.cache")
        self.prices = client.mirror("shop/prices/", cache_file=cache / "prices.cache", max_staleness="1m")

    def is_enabled(self, name: str, user: str) -> bool:
        """Each user keeps the same result while the flag's percentage grows."""
        flag = self.flags.setting(f"shop/flags/{name}", Flag())
        return user in flag.users or zlib.crc32(f"{name}/{user}".encode()) % 100 < flag.percent

    def __call__(self, environ: WSGIEnvironment, start_response: StartResponse) -> list[bytes]:
        checkout = "new" if self.is_enabled("new-checkout", environ.get("HTTP_X_USER", "")) else "old"
        try:
            price = self.prices.setting("shop/prices/tea", None, type=int)
        except kvstore.Unavailable:
            price = None
        offer = "cannot be ordered now" if price is None else f"costs {price}"
        start_response("200 OK", [("Content-Type", "text/plain")])
        return [f"tea {offer} at the {checkout} checkout".encode()]


def create_app() -> Shop:
    return Shop(kvstore.connect(), Path.cwd())


def visit(port: int, user: str) -> None:
    connection = HTTPConnection("127.0.0.1", port)
    connection.request("GET", "/", headers={"X-User": user})
    print(f"{user} sees: {connection.getresponse().read().decode()}")


def main() -> None:
    """Serve the shop, and roll a feature out: to nobody, to one user, and then to everybody."""
    with TemporaryDirectory() as cache, kvstore.connect(timeout=30) as client:
        client.put("shop/prices/tea", "5")
        shop = Shop(client, Path(cache))
        with make_server("127.0.0.1", 0, shop) as server:
            threading.Thread(target=server.serve_forever, daemon=True).start()
            for flag in (Flag(), Flag(users=frozenset({"ada"})), Flag(percent=100)):
                client.put_json("shop/flags/new-checkout", flag)
                shop.flags.sync()
                visit(server.server_port, "ada")
                visit(server.server_port, "bob")
            server.shutdown()


if __name__ == "__main__":
    main()
