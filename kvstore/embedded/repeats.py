"""Idempotency keys in a file: the results of a write are committed with it, and told again for ten minutes.

They stand in registers, which no listing shows, so a version that knows nothing of them shares the file as ever. Each
has two: one under its key's digest, and one under the moment at which both may go.
"""

from __future__ import annotations

from collections.abc import Callable
from hashlib import blake2b
from typing import Any

import msgspec

from kvstore.client import plans
from kvstore.cluster.protocol.intents import VERDICT_KEPT_MS
from kvstore.cluster.protocol.room import REGISTER
from kvstore.embedded.entries import SWEEP_MAX
from kvstore.storage.shared_file.rows import Cell
from kvstore.storage.shared_file.transaction import Writing

Work = Callable[[Writing, int], list[Any]]
"""(file, now_ms) -> results, refusals among them."""
_DIGEST_BYTES = 16
_ANSWER, _UNTIL = REGISTER + b"answer/", REGISTER + b"answer-until/"


def once(idempotency_key: str, asked: object, work: Work, file: Writing, now_ms: int) -> list[Any]:
    """The results of the first call with this key. asked: all that the call means. Raises BadRequest."""
    for until, _ in file.registers(_UNTIL, _until(now_ms), SWEEP_MAX):
        file.drop_register(until)
        file.drop_register(_ANSWER + until[-_DIGEST_BYTES:])
    name, fingerprint = _digest(idempotency_key), _digest(ascii(asked))
    kept = file.register(_ANSWER + name)
    if kept.value is None:
        results = work(file, now_ms)
        file.put_register(_ANSWER + name, Cell(msgspec.json.encode([*map(plans.packed, results)]), fingerprint))
        file.put_register(_until(now_ms + VERDICT_KEPT_MS) + name, Cell())
        return results
    if kept.beside != fingerprint:
        raise plans.key_reused()
    return [*map(plans.unpacked, msgspec.json.decode(kept.value))]


def _until(unix_ms: int) -> bytes:
    return _UNTIL + b"%020d" % unix_ms


def _digest(text: str) -> bytes:
    return blake2b(text.encode(), digest_size=_DIGEST_BYTES).digest()
