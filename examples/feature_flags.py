"""A WSGI application that reads its feature flags and its prices on every request, without asking the store."""

import threading
import zlib
from dataclasses import dataclass
from http.client import HTTPConnection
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
    def __init__(self, client: kvstore.Client) -> None:
        self.flags = client.mirror("shop/flags/")  # In an outage, an old flag is better than an error.
        self.prices = client.mirror("shop/prices/", max_staleness="1m")  # An old price is not.

    def is_enabled(self, name: str, user: str) -> bool:
        """Each user keeps the same result while the flag's percentage grows."""
        flag = self.flags.get_json(f"shop/flags/{name}", Flag, default=Flag())
        return user in flag.users or zlib.crc32(f"{name}/{user}".encode()) % 100 < flag.percent

    def __call__(self, environ: WSGIEnvironment, start_response: StartResponse) -> list[bytes]:
        checkout = "new" if self.is_enabled("new-checkout", environ.get("HTTP_X_USER", "")) else "old"
        try:
            status, page = "200 OK", f"tea costs {self.prices['shop/prices/tea'].text} at the {checkout} checkout"
        except kvstore.Unavailable:
            status, page = "503 Service Unavailable", "the prices are unavailable"
        start_response(status, [("Content-Type", "text/plain")])
        return [page.encode()]


def visit(port: int, user: str) -> None:
    connection = HTTPConnection("127.0.0.1", port)
    connection.request("GET", "/", headers={"X-User": user})
    print(f"{user} sees: {connection.getresponse().read().decode()}")


def main() -> None:
    """Serve the shop, and roll a feature out: to nobody, to one user, and then to everybody."""
    with kvstore.connect(timeout=30) as client:
        client.put("shop/prices/tea", "5")
        shop = Shop(client)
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
