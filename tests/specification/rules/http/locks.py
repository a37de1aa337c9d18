"""The rules for the routes of locks, elections and votes."""

from typing import Any

from tests.specification.comparison import require
from tests.specification.machine import step
from tests.specification.model.state import Refused
from tests.specification.rules.documents import duration, present, without
from tests.specification.rules.http.base import HttpClient, Request, json_request
from tests.specification.rules.leases import DEFAULT_TTL_S, Lease, LeaseRules, has_leases

WAIT_S = 0.5
FIELD_NAMES = {"locks": ("owner", "fence"), "elections": ("leader", "term")}
"""What each route calls the holder and the fencing token."""


class LockRequestRules(HttpClient, LeaseRules):
    def _route(self, name: str) -> str:
        return "elections" if self.model.locks[name].permits == 1 and self.dice.chance(0.4) else "locks"

    @step(weight=4)
    def acquire_request(self) -> None:
        name, holder, wait = self.lock_name(), self.draw_holder(), self.dice.one_of(None, None, WAIT_S)
        route, token = self._route(name), self.dice.one_of(None, f"{self.dice.getrandbits(128):032x}")
        permits = self.draw_permits(name) if route == "locks" else 1
        self.settle(quiet_s=2 * WAIT_S)
        body = {"owner" if route == "locks" else "candidate": holder.owner, "permits": permits > 1 and permits}
        body |= {
            "ttl": holder.ttl != DEFAULT_TTL_S and duration(self.dice, holder.ttl),
            "wait": duration(self.dice, wait),
        }
        request = json_request("POST", f"/v1/{route}/{name}", present(**body)).with_headers({"KV-New-Token": token})
        owner_field, fence_field = FIELD_NAMES[route]
        if refused := self.predict(lambda: self.model.check_acquire(name, permits)):
            response = self.check_request(refused, request)
            if "holder" in refused.attributes:
                require(int(response.headers.get("Retry-After", 0)) > 0, "a held lock has no Retry-After", response)
                self.compare("the wait for a lock", wait or 0.0, self.environment.now() - self.model.now)
            return
        expected = present(name=name, ttl=f"{holder.ttl:g}s", token=token, **{owner_field: holder.owner})
        granted = self.check_write(expected, request, 201).json
        lease = self.add_lease(name, holder, permits, getattr(granted, fence_field), granted.token)
        if holder.ttl == DEFAULT_TTL_S:
            self._use(lease, releases=True)

    @step(when=has_leases, weight=3)
    def renew_or_release_request(self) -> None:
        lease = self.dice.recent(self.leases)
        self._use(lease, releases=self.dice.chance(0.5))
        self._show(lease.name)

    def _use(self, lease: Lease, *, releases: bool) -> None:
        route = self._route(lease.name)
        (owner_field, fence_field), path = FIELD_NAMES[route], f"/v1/{route}/{lease.name}"
        expected = {"name": lease.name, fence_field: lease.fence, "token": None}
        method = "DELETE" if releases else "PUT"
        if self.dice.chance(0.5):
            request = Request(method, path, headers={"KV-Lock-Token": lease.token})
        else:
            request = json_request(method, path, {"token": lease.token})
        if not releases:
            expected |= {owner_field: lease.holder.owner, "ttl": f"{lease.holder.ttl:g}s"}
        self.check_write(self.predict(lambda: self.use_lease(lease, releases=releases)) or expected, request)

    def _show(self, name: str) -> None:
        route = self._route(name)

        def predict() -> Any:
            if (info := self.model.lock_info(name)) is None:
                raise Refused("NotHeld")
            return self.lock_fields(info) if route == "locks" else self.leader_fields(name)

        response = self.check_request(self.predict(predict), Request("GET", f"/v1/{route}/{name}"))
        if response.status == 200:
            self.check_time_left(name, (response.json.holders or [response.json])[0].expires_in)

    @step(weight=2)
    def show_locks_requests(self) -> None:
        self._show(self.lock_name())
        query = {"prefix": self.dice.one_of("", "", "a", "a/", "a/lock/", "l"), "limit": self.dice.one_of(None, 1, 2)}
        expected = self.predict(lambda: [*map(self.lock_fields, self.model.held_locks(query["prefix"]))])
        if pages := self.read_all_pages(expected, Request("GET", "/v1/locks", query)):
            self.compare("the list of locks", expected, [lock for page in pages for lock in page.locks])
            require(
                all(len(page.locks) <= (query["limit"] or len(expected)) for page in pages), "a page exceeds its limit"
            )

    @step(weight=1.5)
    def vote_request(self) -> None:
        name, candidate, value = self.lock_name(), self.dice.choice("xy"), self.dice.one_of(None, 0, [1, "é"])
        path, result = f"/v1/votes/{name}", self.predict(lambda: self.model.vote_result(name)) or Refused("Absent")
        self.check_request(result if isinstance(result, Refused) else without(result, "is_new"), Request("GET", path))
        ttl = self.dice.ttl()
        request = json_request("POST", path, present(candidate=candidate, value=value, ttl=ttl and f"{ttl:g}s"))
        result = self.predict(lambda: self.model.vote(name, candidate, value, ttl))
        if isinstance(result, Refused):
            self.check_request(result, request)
        else:
            self.check_write(without(result, "is_new"), request, 201 if result["is_new"] else 200)
