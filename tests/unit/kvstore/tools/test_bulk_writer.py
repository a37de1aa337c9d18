"""Tests of how copy, import and rollback batch and retry their writes."""

from collections.abc import Sequence
from itertools import count

import pytest

from kvstore.errors import BadRequest, KvstoreError, OutcomeUnknown, Unavailable
from kvstore.tools import bulk_writer
from kvstore.tools.bulk_writer import BulkWriter, Outcome, RetryPolicy

RETRIES = RetryPolicy((Unavailable, OutcomeUnknown), timeout_s=2.5, lasting_code="damaged")
DOWN = Unavailable("down")


class ScriptedStore:
    """Gives each attempt the next response. A write whose result is "again" is sent again."""

    def __init__(self, *responses: Sequence[object] | KvstoreError) -> None:
        self._responses = iter(responses)
        self.sent: list[str] = []
        self.settled: list[tuple[str, object]] = []
        self.writer = BulkWriter(str.upper, self._send, self._settle, RETRIES)

    async def _send(self, operations: Sequence[str]) -> Sequence[object]:
        self.sent.append("".join(operations))
        if isinstance(response := next(self._responses), KvstoreError):
            raise response
        return response

    async def _settle(self, outcomes: list[Outcome[str, str]]) -> list[str]:
        self.settled += [(write, result) for write, _, result in outcomes]
        return [write for write, _, result in outcomes if result == "again"]


@pytest.fixture(autouse=True)
def one_second_per_clock_reading(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bulk_writer, "monotonic", count().__next__)


async def test_only_transient_failures_and_unsettled_writes_are_sent_again() -> None:
    rejection = BadRequest("no")
    store = ScriptedStore(OutcomeUnknown("lost"), ["ok", DOWN, rejection, "again"], ["ok", "ok"])
    await store.writer.write("abcd")
    assert store.sent == ["ABCD", "ABCD", "BD"]
    assert store.settled == [("a", "ok"), ("c", rejection), ("d", "again"), ("b", "ok"), ("d", "ok")]


async def test_timeout_counts_from_the_last_progress() -> None:
    store = ScriptedStore(DOWN, DOWN, ["ok", DOWN], [DOWN], [DOWN], [DOWN])
    with pytest.raises(Unavailable):
        await store.writer.write("ab")
    assert store.sent == ["AB"] * 3 + ["B"] * 3


@pytest.mark.parametrize("error", [BadRequest("no"), OutcomeUnknown("corrupt", code="damaged")])
async def test_lasting_error_of_a_batch_is_raised_at_once(error: KvstoreError) -> None:
    store = ScriptedStore(error)
    with pytest.raises(type(error)):
        await store.writer.write("ab")
    assert (store.sent, store.settled) == (["AB"], [])
