"""An unexpected error for one key does not keep a copy from writing the other keys of its batch."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from kvstore import AsyncClient
from kvstore.backends.file.store import FileStore
from kvstore.errors import KvstoreError, Unavailable
from kvstore.tools.copy.endpoint import StoreEndpoint
from kvstore.tools.copy.pairs import KeyPair, KeyState

UNEXPECTED = KvstoreError("unexpected")
DOWN = Unavailable("down")
PAIRS = [KeyPair(key, KeyState(key, b"value", "text/plain"), None) for key in "abc"]


class FailingTarget(StoreEndpoint):
    """Fails the first writes of each key with the given errors."""

    def __init__(self, directory: Path, **failures: list[KvstoreError]) -> None:
        super().__init__(FileStore(str(directory / "target.db")), "", 60, print)
        self._failures = failures

    async def _send(self, operations: Sequence[Any], exempt_policies: tuple[bytes, ...] = ()) -> list[Any]:
        results: list[Any] = []
        for operation in operations:
            failures = self._failures.get(operation.key)
            results += [failures.pop(0)] if failures else await super()._send([operation])
        return results


@pytest.mark.parametrize("failures", [{"b": [UNEXPECTED]}, {"a": [DOWN, DOWN], "b": [UNEXPECTED, UNEXPECTED]}])
async def test_key_with_an_unexpected_error_is_sent_again(tmp_path: Path, failures: dict[str, Any]) -> None:
    target = FailingTarget(tmp_path, **failures)
    async with AsyncClient(target.store) as client:
        assert await target.write(PAIRS) == {}
        assert [*await client.get_many(["a", "b", "c"])] == ["a", "b", "c"]


async def test_repeated_unexpected_error_is_raised_after_the_other_keys_are_written(tmp_path: Path) -> None:
    target = FailingTarget(tmp_path, a=[UNEXPECTED] * 3, b=[DOWN])
    async with AsyncClient(target.store) as client:
        with pytest.raises(KvstoreError, match="unexpected"):
            await target.write(PAIRS)
        assert [*await client.get_many(["a", "b", "c"])] == ["b", "c"]
