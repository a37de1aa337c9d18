"""A Locust scenario. Run it with `kvstore loadtest --local -f examples/locustfile.py`."""

from random import randrange

from locust import task

from kvstore.integrations.locust import KvstoreUser


class Shopper(KvstoreUser):
    @task(3)
    def view_cart(self) -> None:
        self.client.get_json(f"load/carts/{randrange(1000)}", consistency="weak")

    @task
    def save_cart(self) -> None:
        self.client.put_json(f"load/carts/{randrange(1000)}", {"tea": 2}, ttl=60)
