"""Listings, counts and prefix deletes. They see only the keys that the caller may read."""

from typing import Any

from tests.specification.model.keys import Keys, Operation
from tests.specification.model.state import Change, require_allowed


class Listings(Keys):
    def readable(self, prefix: str) -> dict[str, Change]:
        require_allowed(self.may_any("read", prefix))
        return {key: self.current(key) for key in self.live_keys(prefix) if self.may("read", key)}

    def usage(self, prefix: str, depth: int) -> dict[str, tuple[int, int]]:
        """Return the keys and bytes of the prefix itself, and of each folder with keys up to `depth` levels below."""
        sums = {prefix: (0, 0)}
        for key, change in self.readable(prefix).items():
            folders = [key[: at + 1] for at in range(len(prefix), len(key)) if key[at] == "/"]
            for name in (prefix, *folders[:depth]):
                keys, size = sums.get(name, (0, 0))
                sums[name] = keys + 1, size + len(key.encode()) + len(change.value)
        return sums

    def delete_prefix(self, prefix: str) -> int:
        require_allowed(self.may_all("read", prefix), self.may_all("write", prefix))
        return len(self.batch([Operation("delete", key) for key in self.live_keys(prefix)]))

    def listing(
        self,
        prefix: str = "",
        *,
        values: bool = True,
        start: str | None = None,
        end: str | None = None,
        after: str | None = None,
        reverse: bool = False,
        delimiter: str | None = None,
        limit: int | None = None,
    ) -> list[dict[str, Any]]:
        entries = {}
        for key, change in self.readable(prefix).items():
            is_passed = after and (key >= after if reverse else key <= after)
            if is_passed or (start and key < start) or (end and key >= end):
                continue
            if delimiter and delimiter in (rest := key.removeprefix(prefix)):
                common = prefix + rest.partition(delimiter)[0] + delimiter
                entries[common] = {"key": common, "is_prefix": True, "value": None}
            else:
                shown = {"is_prefix": False, "size": len(change.value), "value": change.value if values else None}
                entries[key] = self.described(change) | shown
        names = [name for name in sorted(entries, reverse=reverse) if name != after]
        return [entries[name] for name in names[:limit]]
