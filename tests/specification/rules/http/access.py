"""The rules for requests that a node rejects before it looks at a key: invalid, unauthenticated or too frequent."""

import math
from base64 import b64encode

from tests.specification.comparison import require
from tests.specification.machine import step
from tests.specification.model.keys import Operation
from tests.specification.model.state import Refused
from tests.specification.rules.http.base import JSON, HttpClient, Request, json_request

PUT = {"op": "put", "key": "a", "value": "1"}
INVALID = (
    ("BadKey", Request("PUT", "/v1/kv/" + "é" * 512 + "k", body=b"1")),
    ("BadKey", Request("PUT", "/v1/kv/a\0", body=b"1")),
    ("BadRequest", Request("PUT", "/v1/kv/a", {"ttl": "99ms"}, body=b"1")),
    ("BadRequest", Request("PUT", "/v1/kv/a", {"ttl": "30"}, body=b"1")),
    ("BadRequest", Request("PUT", "/v1/kv/a", {"consistency": "firm"}, body=b"1")),
    ("BadRequest", Request("PUT", "/v1/kv/a", {"idempotency": "required"}, body=b"1")),
    ("BadRequest", Request("POST", "/v1/touch/a")),
    ("BadRequest", Request("POST", "/v1/incr/a", {"by": "1.0"})),
    ("QuorumTooLarge", Request("PUT", "/v1/kv/a", {"w": 4}, body=b"1")),
    ("BadJson", Request("POST", "/v1/txn", headers=JSON, body=b"{")),
    (
        "UnsupportedMediaType",
        json_request("POST", "/v1/txn", {"operations": [PUT]}).with_headers({"Content-Type": None}),
    ),
    ("UnsupportedMediaType", Request("PUT", "/v1/kv/a", headers={"Content-Encoding": "gzip"}, body=b"1")),
    ("MethodNotAllowed", Request("PUT", "/v1/count")),
    ("Absent", Request("GET", "/v1/keys")),
)


class AccessRules(HttpClient):
    @step(has_caller=False)
    def invalid_requests(self) -> None:
        for error, request in self.dice.sample(INVALID, 4):
            response = self.check_request(Refused(error), request)
            require(response.status != 405 or "GET" in response.headers.get("Allow", ""), "Allow differs", response)

    @step(weight=0.7, has_caller=False)
    def unauthenticated_request(self) -> None:
        """With Basic authentication, the token counts only as the password."""
        as_user_name = b64encode(f"{self.secret}:wrong".encode()).decode()
        header = self.dice.one_of(None, f"Bearer {self.secret[:-1]}", f"Basic {as_user_name}")
        request = Request(self.dice.one_of("GET", "DELETE"), f"/v1/kv/{self.key()}", headers={"Authorization": header})
        challenge = self.check_request(Refused("Unauthenticated"), request).headers.get("WWW-Authenticate", "")
        require(challenge and ("invalid_token" in challenge) == bool(header), "WWW-Authenticate differs", challenge)

    @step(weight=0.7, has_caller=False)
    def exceed_rate_limit(self) -> None:
        """However long a token has been idle, it can send only one second's requests at once."""
        name, rate, key = f"limited-{self.dice.getrandbits(24)}", self.dice.randint(1, 3), self.key()
        fields = {"name": name, "allow": ["write:"], "rate": f"{rate}/s"}
        self.subject.secrets[name] = self.check_request(
            fields, json_request("POST", "/v1/tokens", fields), 201
        ).json.token
        self.become(self.caller._replace(token=name))
        write = Request("PUT", f"/v1/kv/{key}", body=b"1")

        def check_served() -> None:
            self.check_request(self.model.transact([Operation("put", key, b"1")])[0], write)

        check_served()
        self.settle(2.5, quiet_s=0.5)
        for _ in range(rate):
            check_served()
        rejected = self.check_request(Refused("RateLimited", retry_after_s=1 / rate), write)
        wait_s = rejected.json.retry_after_s
        self.compare("Retry-After", str(math.ceil(wait_s)), rejected.headers.get("Retry-After"))
        self.settle(wait_s)
        check_served()
