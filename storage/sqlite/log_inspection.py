"""What SQLite does not tell of its write-ahead log: whether it was cut short by damage. Pure: bytes in, a reason out.

When SQLite opens a log it takes frames until one does not verify, and drops the rest without a word. That is right
for a transaction that a crash interrupted, and amnesia when a bit has flipped in the middle: every commit behind it is
gone. Both look alike to SQLite. They do not here, because the frames behind the bad one are looked at too.

The format is https://sqlite.org/fileformat2.html#walformat : a header of 32 bytes, then frames, each a header of 24
bytes and a page. A frame belongs to this log if it carries the salts of the log's header. Its checksum covers the
first 8 bytes of its header and its page, and is chained: it goes on from the checksum of the frame before. Chained on
the checksum that is *stored* in the frame before, a frame verifies by itself, whatever happened further ahead.

A frame that does not verify is one of two kinds. If a single flipped bit explains it (of 33,000 bits one whose change
makes 64 bits of checksum right), then that is what happened, and what the frame said is known. Otherwise it is lost.

What counts as proof that a commit had been synced, so that somebody may have been told of it:

- a frame that verifies right behind a commit frame. The next transaction begins only when the one before it is synced;
- a last transaction that is all there up to its commit frame, but for single flipped bits. No crash does that;
- a last transaction that is all there, but for exactly one lost frame that is not its commit frame. This one is
  ambiguous: a power cut that tears a single sector while everything around it arrives does it too. It is rare (what a
  power cut loses is mostly a page of the system's cache, which is 4096 bytes, so with frames of 4120 bytes it lies
  across two of them), and we take it for damage: a needless recovery costs time, amnesia costs data.

Any other bad frame is the torn end of a transaction that nobody was told of.

All this presumes that a log holds what one process wrote: what is left behind a torn end, with the salts of the log,
would look like damage once something shorter was written over its beginning. The writer therefore empties the log
whenever it opens it. What transactions that were undone leave behind has no commit frame that verifies.

A log whose end is missing as if it had never been written can't be told from a shorter one; peers, who remember the
highest commit sequence, can.
"""

from __future__ import annotations

import sys
from array import array
from collections.abc import Iterator, Sequence
from enum import Enum
from itertools import pairwise
from struct import Struct
from typing import NamedTuple

_HEADER = Struct(">IIII8sII")
_HEADER_BYTES = 32
_FRAME = Struct(">II8sII")
_FRAME_BYTES = 24
_MAGIC_LITTLE = 0x377F0682
_MAGIC_BIG = 0x377F0683
_FORMAT = 3_007_000
_PAGE_BYTES_USUAL = 4096
_PAGE_BYTES = [1 << power for power in range(9, 17)]
_MASK = 0xFFFF_FFFF
INDEX_HEADER = Struct("=48s48sI")
_INDEX = Struct("=16xI12x8s8x")
"""https://sqlite.org/walformat.html#the_wal_index_header"""

_FRAMES_PER_BLOCK = 512
"""Checksummed side by side, 2 MiB of a log: what a processor's cache holds."""
_STEPS_BETWEEN_MASKS = 8
"""Each step of the checksum grows a lane by at most 1.4 bits, and there are 32 to spare."""
_SEARCHES_MAX = 16
"""So many bad frames are searched for a flipped bit, at 10 ms each; more is no flipped bit."""

Checksum = tuple[int, int]


class _LogHeader(NamedTuple):
    is_big_endian: bool
    """How the words under the checksums are read."""
    page_bytes: int
    salts: bytes
    checksum: Checksum


class _FrameStatus(Enum):
    VALID = "sound"
    ONE_BIT_FLIPPED = "mended"
    """One flipped bit explains it; what it said is known."""
    LOST = "lost"


class _LogFrame(NamedTuple):
    status: _FrameStatus
    has_log_salts: bool
    """Whether it bears the salts of the log."""
    is_commit: bool
    """Whether a transaction ends with it: as it was where that is known, else as it says."""
    problem: str
    """What is wrong with it."""

    @property
    def is_verified(self) -> bool:
        """Whether it is certain that it was written to this log, behind the frame before it."""
        return self.status is not _FrameStatus.LOST


def log_bytes(pages: int, page_bytes: int = _PAGE_BYTES_USUAL) -> int:
    """How long a log is that holds so many pages."""
    return _HEADER_BYTES + pages * (_FRAME_BYTES + page_bytes) if pages else 0


def find_log_corruption(log: bytes) -> str | None:
    """Why SQLite will drop commits of this log that had been synced, as a sentence; None when it drops none.

    To be asked before SQLite opens the log: it may overwrite the proof with its first write. Takes some 50 ms for a
    log of 16 MiB.
    """
    if len(log) < _HEADER_BYTES + _FRAME_BYTES:
        return None
    header = _parse_header(log[:_HEADER_BYTES])
    if header is not None:
        return _find_frame_corruption(list(_parse_frames(log, header)))
    for header in _headers_to_try(log):
        lost = sum(frame.is_commit and frame.is_verified for frame in _parse_frames(log, header))
        if lost:
            return _format_reason("its header has changed on disk", lost)
    return None


def may_hold_commits(log: bytes) -> bool:
    """Whether SQLite looks for any in it."""
    return len(log) > _HEADER_BYTES and _parse_header(log[:_HEADER_BYTES]) is not None


def count_missing_frames(log: bytes, index: bytes) -> int:
    """How many committed frames the log has lost at its end, by the index that a killed process left beside it.

    index: its first INDEX_HEADER.size bytes. It is never synced, so it counts only where it is whole and of this log.
    """
    if len(index) < INDEX_HEADER.size:
        return 0
    header, copy, checkpointed = INDEX_HEADER.unpack(index)
    frames, salts = _INDEX.unpack(header)
    if header != copy or checkpointed >= frames or (len(log) >= _HEADER_BYTES and _HEADER.unpack_from(log)[4] != salts):
        return 0
    return max(0, int(frames) - max(0, len(log) - _HEADER_BYTES) // (_FRAME_BYTES + _PAGE_BYTES_USUAL))


def _find_frame_corruption(frames: Sequence[_LogFrame]) -> str | None:
    first = next((position for position, frame in enumerate(frames) if frame.status is not _FrameStatus.VALID), None)
    if first is None or not (_has_frame_after_commit(frames[first:]) or _is_last_transaction_whole(frames[first:])):
        return None
    lost = sum(frame.is_commit and (frame.is_verified or frame.has_log_salts) for frame in frames[first:])
    return _format_reason(f"frame {first + 1} of {len(frames)} has changed on disk ({frames[first].problem})", lost)


def _has_frame_after_commit(frames: Sequence[_LogFrame]) -> bool:
    """Whether a transaction goes on behind the end of another one."""
    return any(
        end.is_commit and (end.is_verified or end.has_log_salts) and beginning.is_verified
        for end, beginning in pairwise(frames)
    )


def _is_last_transaction_whole(frames: Sequence[_LogFrame]) -> bool:
    """Whether all of a transaction is there up to its commit frame, but for one frame at most."""
    end = next((position for position, frame in enumerate(frames) if frame.is_commit and frame.is_verified), None)
    return end is not None and sum(not frame.is_verified for frame in frames[:end]) <= 1


def _format_reason(problem: str, transactions: int) -> str:
    counted = "1 transaction" if transactions == 1 else f"{transactions} transactions"
    return f"the write-ahead log was cut short: {problem}, and with it at least {counted} that had been on disk"


# The header.


def _parse_header(raw_header: bytes) -> _LogHeader | None:
    """The header, if SQLite would accept it."""
    magic, version, page_bytes, _, salts, *stored = _HEADER.unpack(raw_header)
    if magic not in (_MAGIC_LITTLE, _MAGIC_BIG) or version != _FORMAT or page_bytes not in _PAGE_BYTES:
        return None
    is_big_endian = magic == _MAGIC_BIG
    if _checksum_of_words(raw_header[:24], is_big_endian) != tuple(stored):
        return None
    return _LogHeader(is_big_endian, page_bytes, salts, (stored[0], stored[1]))


def _headers_to_try(log: bytes) -> Iterator[_LogHeader]:
    """What the header may have said that SQLite would not accept: by one flipped bit, else as the first frame has it.

    More than one bit may do: one of the last salt shows in the checksum as one of the checksum itself.
    """
    raw_header = log[:_HEADER_BYTES]
    by_one_bit = [_parse_header(_with_flipped_bit(raw_header, bit)) for bit in range(8 * _HEADER_BYTES)]
    yield from filter(None, by_one_bit)
    if any(by_one_bit):
        return
    magic, _, stated, _, _, *stored = _HEADER.unpack(raw_header)
    is_big_endian = magic == _MAGIC_BIG or (magic != _MAGIC_LITTLE and sys.byteorder == "big")
    for page_bytes in dict.fromkeys([stated, _PAGE_BYTES_USUAL]):
        if page_bytes in _PAGE_BYTES:
            salts = log[_HEADER_BYTES + 8 : _HEADER_BYTES + 16]  # the first frame's
            yield _LogHeader(is_big_endian, page_bytes, salts, (stored[0], stored[1]))


def _with_flipped_bit(content: bytes, bit: int) -> bytes:
    changed = bytearray(content)
    changed[bit // 8] ^= 1 << bit % 8
    return bytes(changed)


def _checksum_of_words(content: bytes, is_big_endian: bool) -> Checksum:
    s0 = s1 = 0
    for first, second in Struct(">II" if is_big_endian else "<II").iter_unpack(content):
        s0 = (s0 + first + s1) & _MASK
        s1 = (s1 + second + s0) & _MASK
    return s0, s1


# The frames.


def _parse_frames(log: bytes, header: _LogHeader) -> Iterator[_LogFrame]:
    """All frames up to the last one that bears the salts of the log, and the one behind it."""
    size = _FRAME_BYTES + header.page_bytes
    frame_headers = [_FRAME.unpack_from(log, start) for start in range(_HEADER_BYTES, len(log) - size + 1, size)]
    positions_in_log = [position for position, raw_header in enumerate(frame_headers) if raw_header[2] == header.salts]
    frame_headers = frame_headers[: positions_in_log[-1] + 2 if positions_in_log else 1]
    chain = _ChecksumChain(header.page_bytes)
    previous_checksums = [header.checksum]
    """What the checksum of the frame before may have been: where it is lost, what it says and what it should say."""
    previous_in_log = True
    searched = 0
    parts = _checksums_from_zero(log, header, len(frame_headers))
    for position, ((_, database_pages, salts, *found), part) in enumerate(zip(frame_headers, parts, strict=True)):
        stored = found[0], found[1]
        has_log_salts = salts == header.salts
        computed = [chain.advance(previous, part) for previous in previous_checksums]
        frame = _LogFrame(_FrameStatus.LOST, has_log_salts, database_pages != 0, "its checksum does not match")
        previous_checksums = [stored, computed[0]]
        if stored in computed and (has_log_salts or previous_in_log):
            previous_checksums = [stored]
            status = _FrameStatus.VALID if has_log_salts else _FrameStatus.ONE_BIT_FLIPPED
            frame = _LogFrame(status, has_log_salts, database_pages != 0, "its salts do not match")
        elif has_log_salts and (near := [checksum for checksum in computed if _bits_apart(checksum, stored) == 1]):
            previous_checksums = near
            frame = _LogFrame(_FrameStatus.ONE_BIT_FLIPPED, True, database_pages != 0, "one bit of its checksum")
        elif has_log_salts and searched < _SEARCHES_MAX:
            searched += 1
            start = _HEADER_BYTES + position * size
            covered = log[start : start + 8] + log[start + _FRAME_BYTES : start + size]
            bit = chain.find_flipped_bit(covered, header.is_big_endian, computed, stored)
            if bit is not None:
                previous_checksums = [stored]
                pages = _with_flipped_bit(covered, bit)[4:8]
                where = "page number" if bit < 32 else "size of the database" if bit < 64 else "page"
                frame = _LogFrame(_FrameStatus.ONE_BIT_FLIPPED, True, any(pages), f"one bit of its {where}")
        previous_in_log = has_log_salts or frame.is_verified
        yield frame


def _bits_apart(checksum: Checksum, other: Checksum) -> int:
    return (checksum[0] ^ other[0]).bit_count() + (checksum[1] ^ other[1]).bit_count()


# The checksum. A step takes two words: s0 += first + s1; s1 += second + s0. That is linear, modulo 2^32: the
# checksum of a frame is its own part, computed from zero, plus the checksum before it times a constant matrix.

_STEP = (1, 1, 1, 2)


def _matrix_product(a: tuple[int, int, int, int], b: tuple[int, int, int, int]) -> tuple[int, int, int, int]:
    return (
        (a[0] * b[0] + a[1] * b[2]) & _MASK,
        (a[0] * b[1] + a[1] * b[3]) & _MASK,
        (a[2] * b[0] + a[3] * b[2]) & _MASK,
        (a[2] * b[1] + a[3] * b[3]) & _MASK,
    )


class _ChecksumChain:
    """How the checksum of a frame follows from the one before it, for one size of page."""

    def __init__(self, page_bytes: int) -> None:
        powers = [(1, 0, 0, 1)]
        for _ in range(1 + page_bytes // 8):
            powers.append(_matrix_product(powers[-1], _STEP))
        self._over_frame = powers.pop()
        self._weights = [
            weight for a, b, c, d in reversed(powers) for weight in (((a + b) & _MASK, (c + d) & _MASK), (b, d))
        ]
        """By how much each word counts in the two sums."""

    def advance(self, previous: Checksum, part: Checksum) -> Checksum:
        """The checksum of a frame whose own part is this, behind that of the frame before."""
        a, b, c, d = self._over_frame
        return (a * previous[0] + b * previous[1] + part[0]) & _MASK, (
            c * previous[0] + d * previous[1] + part[1]
        ) & _MASK

    def find_flipped_bit(
        self, covered: bytes, is_big_endian: bool, computed: Sequence[Checksum], stored: Checksum
    ) -> int | None:
        """The one bit of what a checksum covers whose change makes one of the computed the stored one."""
        words = Struct(f"{'>' if is_big_endian else '<'}{len(covered) // 4}I").unpack(covered)
        for checksum in computed:
            if_set = (checksum[0] - stored[0]) & _MASK, (checksum[1] - stored[1]) & _MASK
            if_clear = -if_set[0] & _MASK, -if_set[1] & _MASK
            for position, ((in_first, in_second), word) in enumerate(zip(self._weights, words, strict=True)):
                for bit in range(32):
                    wanted = if_set if word >> bit & 1 else if_clear
                    if in_first << bit & _MASK == wanted[0] and in_second << bit & _MASK == wanted[1]:
                        byte = 3 - bit // 8 if is_big_endian else bit // 8
                        return 32 * position + 8 * byte + bit % 8
        return None


def _checksums_from_zero(log: bytes, header: _LogHeader, count: int) -> Iterator[Checksum]:
    """The own part of the checksum of each of the first frames."""
    pairs = (_FRAME_BYTES + header.page_bytes) // 8
    view = memoryview(log)
    for start in range(0, count, _FRAMES_PER_BLOCK):
        lanes = min(_FRAMES_PER_BLOCK, count - start)
        begin = _HEADER_BYTES + start * pairs * 8
        words = array("I", view[begin : begin + lanes * pairs * 8].tobytes())
        if header.is_big_endian:
            words.byteswap()
        yield from _checksums_of_block(array("Q", words.tobytes()), pairs, lanes)


def _checksums_of_block(block: array[int], pairs: int, lanes: int) -> Iterator[Checksum]:
    """All frames of a block side by side, each in its 64 bits of one large integer.

    Ten times as fast as word by word: Python has nothing quicker than the arithmetic of its integers.
    """
    low = int.from_bytes(b"\xff\xff\xff\xff\0\0\0\0" * lanes, "little")
    s0 = s1 = 0
    for step, position in enumerate((0, *range(3, pairs))):  # all but the salts and the checksum
        both = int.from_bytes(block[position::pairs].tobytes(), "little")
        first = both & low
        s0 += first + s1
        s1 += ((both ^ first) >> 32) + s0
        if step % _STEPS_BETWEEN_MASKS == 0:
            s0 &= low
            s1 &= low
    sums = [Struct(f"<{lanes}Q").unpack((total & low).to_bytes(8 * lanes, "little")) for total in (s0, s1)]
    return zip(*sums, strict=True)
