"""The rules for the routes that return pages: listings, counts, prefix deletes and history."""

from kvstore.api import limits
from tests.specification.comparison import require
from tests.specification.machine import step
from tests.specification.model.state import Refused
from tests.specification.rules.documents import without
from tests.specification.rules.history import had_policy
from tests.specification.rules.http.base import HttpClient, Request, json_request
from tests.specification.rules.listings import draw_selection

DEFAULT_LIMIT = 100
LIMIT_MAX = 1_000


def shrunk(limit: int) -> int:
    """Return a limit of the manual, or the page size of an example that has shrunk all pages."""
    return limits.LIST_LIMIT_MAX if limits.LIST_LIMIT_MAX < DEFAULT_LIMIT else limit


class PageRules(HttpClient):
    def _draw_limit(self) -> int | None:
        return self.dice.one_of(None, 1, 2, shrunk(3), shrunk(LIMIT_MAX))

    @step(weight=5)
    def list_request(self) -> None:
        prefix, selection, limit = self.dice.prefix(), without(draw_selection(self.dice), "limit"), self._draw_limit()
        query = selection | {"prefix": prefix or None, "limit": limit, "snapshot": self.dice.chance(0.25)}
        entries = self.predict(lambda: self.model.listing(prefix, **selection))
        if pages := self.read_all_pages(entries, Request("GET", "/v1/kv", query)):
            expected = [entry | {"is_prefix": entry["is_prefix"] or None} for entry in entries]
            self.compare("a listing", expected, [entry for page in pages for entry in page.keys])
            longest = max(len(page.keys) for page in pages)
            require(longest <= (limit or DEFAULT_LIMIT), "a page exceeds its limit", pages)

    @step(weight=2)
    def count_request(self) -> None:
        prefix, limit = self.dice.prefix(), self._draw_limit()
        count = self.predict(lambda: len(self.model.readable(prefix)))
        query = {"prefix": prefix or None, "limit": limit, "snapshot": self.dice.chance(0.25)}
        self._check_total(
            count, [page.count for page in self.read_all_pages(count, Request("GET", "/v1/count", query))], limit
        )

    @step(weight=1.5)
    def delete_prefix_request(self) -> None:
        prefix, limit, allows_all = self.dice.prefix(), self._draw_limit(), self.dice.chance(0.4)
        count = Refused("BadRequest", *["NotAllowed"] * bool(self.caller.token))
        if prefix or allows_all:
            count = self.predict(lambda: self.model.delete_prefix(prefix))
        request = Request("DELETE", "/v1/kv", {"prefix": prefix, "limit": limit, "all": allows_all})
        self._check_total(count, [page.deleted for page in self.read_all_pages(count, request)], limit)

    def _check_total(self, expected: int | Refused, counts: list[int], limit: int | None) -> None:
        if counts:
            self.compare("the sum of all pages", expected, sum(counts))
            require(max(counts) <= (limit or expected), "a page exceeds its limit", counts)

    @step(when=had_policy, weight=2)
    def history_request(self) -> None:
        key, limit = max(self.key(), self.key(), key=lambda key: len(self.model.entries(key))), self._draw_limit()
        entries = self.predict(lambda: self.model.history(key))
        if isinstance(entries, Refused) and "NotFound" in entries.args:
            entries = Refused("Absent")
        if pages := self.read_all_pages(entries, Request("GET", f"/v1/history/{key}", {"limit": limit}), "before"):
            expected = [{"version": each.version, "value": each.value, "token": each.token} for each in entries]
            self.compare("a history", expected, [entry for page in pages for entry in page.entries])
            require(max(len(page.entries) for page in pages) <= (limit or DEFAULT_LIMIT), "a page exceeds its limit")

    @step(weight=0.3, has_caller=False)
    def fill_a_default_page(self) -> None:
        """The model does not know these keys, so the step deletes them again."""
        keys = [f"z/{number:03}" for number in range(DEFAULT_LIMIT + 1)]
        puts = [{"op": "put", "key": key, "value": ""} for key in keys]
        self.check_request(None, json_request("POST", "/v1/batch", {"operations": puts}))
        pages = self.read_all_pages(keys, Request("GET", "/v1/kv", {"prefix": "z/"}))
        self.compare("the default page", keys[:-1], [entry.key for entry in pages[0].keys])
        for wrong in (0, shrunk(LIMIT_MAX) + 1):
            self.check_request(Refused("BadRequest"), Request("GET", "/v1/kv", {"limit": wrong}))
        deleted = [page.deleted for page in self.read_all_pages(keys, Request("DELETE", "/v1/kv", {"prefix": "z/"}))]
        self._check_total(len(keys), deleted, None)
