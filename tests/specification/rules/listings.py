"""The rules for listings and counts."""

from typing import Any

from tests.specification.comparison import require
from tests.specification.machine import step
from tests.specification.model.keys import Operation
from tests.specification.rules.writes import WriteRules
from tests.specification.world import KEYS, Dice

BOUNDS = (*[None] * 20, "a/", "a/b/", "a/b", *KEYS, *["0", "b", "ÿ"] * 2)
"""They include bounds before and after each prefix."""
READS_PER_STEP = 4


def draw_selection(dice: Dice) -> dict[str, Any]:
    return dice.options(
        values=(True, False),
        start=BOUNDS,
        end=BOUNDS,
        after=BOUNDS,
        reverse=(True, False, False),
        delimiter=(None, None, None, "/", "/", "/b"),
        limit=(None, None, None, 1, 2, 3, 5),
    )


def without_versions(entries: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Leave out the versions of a listing, because those of estimates are provisional."""
    return [{name: value for name, value in entry.items() if name != "version"} for entry in entries]


class ListingRules(WriteRules):
    def _how(self) -> dict[str, Any]:
        return {"snapshot": True} if self.dice.chance(0.25) else self.level_options(self.dice.level(), "r")

    @step("Client.list", weight=5)
    def list_keys(self) -> None:
        for _ in range(READS_PER_STEP):
            self._list(self.dice.prefix(), draw_selection(self.dice))
            self.settle()

    def _list(self, prefix: str, options: dict[str, Any]) -> None:
        self.check(lambda: self.model.listing(prefix, **options), self.client.list, prefix, **options, **self._how())

    @step("Client.count", weight=2)
    def count(self) -> None:
        prefix, progress = self.dice.prefix(), [0]
        options = self._how() | self.dice.options(progress=(None, progress.append))
        count = self.check(lambda: len(self.model.readable(prefix)), self.client.count, prefix, **options)
        if "progress" in options and not isinstance(count, Exception):
            self.compare("the progress of a count", sorted([*progress[:-1], count]), progress)

    @step("Client.pages")
    def read_pages(self) -> None:
        """Only the asynchronous client has a cursor."""
        prefix, options, client = self.dice.one_of("", "a"), draw_selection(self.dice), self.new_client(is_sync=False)
        pages, entries = self.succeed(client.pages, prefix, **options, **self._how()), []
        while not pages.is_over and not isinstance(entries, Exception):
            page = self.call(pages.next_page)
            entries = page if isinstance(page, Exception) else [*entries, *page]
            self.seen["further page"] += not pages.is_over
        self.compare("pages", self.predict(lambda: self.model.listing(prefix, **options)), entries)
        self.succeed(client.close)

    @step(when=lambda self: all(self.model.state.size_limit(key) > 2 for key in KEYS))
    def list_a_snapshot_during_writes(self) -> None:
        """A snapshot shows one of the states between its start and its end, although it takes several pages."""
        if not self.model.may_any("read", ""):
            return
        reader, keys = self.new_client(is_sync=False), self.dice.sample(KEYS, 4)

        async def read() -> list[Any]:
            return [entry async for entry in reader.list(values=True, snapshot=True)]

        def contents() -> dict[str, bytes]:
            return {key: change.value for key, change in self.model.readable("").items()}

        states, reading = [contents()], self.environment.loop.create_task(read())
        for number in range(2):
            with self.as_root() as client:
                steps = [Operation("put", key, b"s%d" % number) for key in keys[1:]]
                self.run_transaction(
                    [*steps, Operation("delete" if number else "put", keys[0], None if number else b"")], client
                )
            states.append(contents())
        shown = {entry.key: entry.value for entry in self.environment.run(reading)}
        require(shown in states, "a snapshot shows a state that never existed", shown)
        self.succeed(reader.close)
