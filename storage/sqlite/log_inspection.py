"""Pure functions that detect whether corruption in SQLite's write-ahead log has destroyed committed transactions.

When SQLite opens a log, it reads frames until one fails its checksum and silently discards the rest. That is correct
for a transaction that a crash interrupted. But if a bit has flipped in the middle of the log, all later commits are
lost. SQLite cannot tell the two cases apart. This module can, because it also examines the frames after the bad one.

The log (https://sqlite.org/fileformat2.html#walformat) is a 32-byte header followed by frames. Each frame is a 24-byte
header and one page. A frame belongs to the log if it has the salts of the log's header. Its checksum covers the first 8
bytes of its header and its page, and continues from the checksum of the previous frame. By continuing from the checksum
that is *stored* in the previous frame, each frame can be verified regardless of earlier corruption.

If a frame fails its checksum, this module searches its 33,000 bits for a single flip that makes the 64-bit checksum
match. If there is one, the frame's original content is known. Otherwise the frame counts as lost.

A valid frame directly after a commit frame proves that this commit was synced, because a transaction starts only after
the previous one has been. Two other findings are only reasons for doubt, because a power cut can cause them too:

- The last transaction has its commit frame, and is complete apart from single flipped bits and one lost frame.
- The log's index, which is never synced, counts more frames than the log has.

Any other bad frame is the torn end of a transaction that was never acknowledged.

These rules assume that one process wrote the whole log. Frames left after a torn end have the log's salts, and would
look like corruption once a shorter transaction overwrote the first of them. The writer therefore empties the log
whenever it opens the database. Transactions that were rolled back leave no valid commit frame.

A log that has cleanly lost its end looks like a shorter log. commit_count.py detects that.
"""

import sys
from array import array
from collections.abc import Iterator, Sequence
from enum import Enum
from itertools import pairwise, takewhile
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
"""The layout of the frame count and salts in SQLite's WAL index header.

See https://sqlite.org/walformat.html#the_wal_index_header.
"""

_FRAMES_PER_BLOCK = 512
"""The number of write-ahead log frames that are checksummed in parallel. They take 2 MiB, which fits into a CPU cache.
"""
_STEPS_BETWEEN_MASKS = 8
"""The number of steps after which the write-ahead log checksums, computed in parallel, are truncated to 32 bits.

Each checksum has 32 spare bits, and one step of the computation makes it at most 1.4 bits longer.
"""
_SEARCHES_MAX = 16
"""The most corrupt write-ahead log frames to search for a single flipped bit, at 10 ms each.

If more frames than this are corrupt, flipped bits are not the cause.
"""

Checksum = tuple[int, int]


class LogDamage(NamedTuple):
    reason: str
    is_proof: bool
    """False if a power cut that lost no commit can have had the same effect."""


class _LogHeader(NamedTuple):
    is_big_endian: bool
    """True if the log's checksums read the data as big-endian 32-bit words."""
    page_bytes: int
    salts: bytes
    checksum: Checksum


class _FrameStatus(Enum):
    VALID = "valid"
    ONE_BIT_FLIPPED = "one bit flipped"
    """The frame fails its checksum because of a single flipped bit, so its original content is known."""
    LOST = "lost"


class _LogFrame(NamedTuple):
    status: _FrameStatus
    has_log_salts: bool
    """True if the frame's salts match those in the header of the write-ahead log."""
    is_commit: bool
    """True if this write-ahead log frame ends a transaction. A single flipped bit is corrected before this is read."""
    problem: str
    """A description of the frame's corruption for error messages. It is meaningless for a valid frame."""

    @property
    def is_verified(self) -> bool:
        """True if the checksum proves that this frame was written to this log, directly after the previous frame."""
        return self.status is not _FrameStatus.LOST


def log_bytes(pages: int, page_bytes: int = _PAGE_BYTES_USUAL) -> int:
    """Return the size in bytes of a write-ahead log that contains `pages` pages."""
    return _HEADER_BYTES + pages * (_FRAME_BYTES + page_bytes) if pages else 0


def inspect_log(log: bytes, index: bytes = b"") -> LogDamage | None:
    """Describe the damage that keeps SQLite from finding commits in this log, or return None.

    `index` is the first INDEX_HEADER.size bytes of the log's index file. Call this before SQLite opens the log, because
    its first write may overwrite the evidence. A 16 MiB log takes about 50 ms.
    """
    damage = _find_corruption(log)
    if damage is None and (missing := _count_missing_frames(log, index)):
        state = "truncated" if log else "missing or empty"
        return LogDamage(f"the write-ahead log is {state}: {missing:,} committed pages are lost", is_proof=False)
    return damage


def _find_corruption(log: bytes) -> LogDamage | None:
    if len(log) < _HEADER_BYTES + _FRAME_BYTES:
        return None
    header = _parse_header(log[:_HEADER_BYTES])
    if header is not None:
        return _find_frame_corruption(list(_parse_frames(log, header)))
    for header in _headers_to_try(log):
        lost = sum(frame.is_commit and frame.is_verified for frame in _parse_frames(log, header))
        if lost:
            return LogDamage(_format_reason("its header is invalid", lost), is_proof=True)
    return None


def may_hold_commits(log: bytes) -> bool:
    """Return True if the write-ahead log has a valid header followed by data, so SQLite will search it for commits."""
    return len(log) > _HEADER_BYTES and _parse_header(log[:_HEADER_BYTES]) is not None


def committed_pages(log: bytes) -> list[int]:
    """Return the page number in each frame that SQLite accepts, which are the valid ones up to their last commit."""
    header = _parse_header(log[:_HEADER_BYTES]) if len(log) > _HEADER_BYTES else None
    if header is None:
        return []
    valid = takewhile(lambda frame: frame.status is _FrameStatus.VALID, _parse_frames(log, header))
    count = max((number for number, frame in enumerate(valid, 1) if frame.is_commit), default=0)
    size = _FRAME_BYTES + header.page_bytes
    return [_FRAME.unpack_from(log, _HEADER_BYTES + position * size)[0] for position in range(count)]


def count_checkpointed_frames(log: bytes, index: bytes) -> int:
    """Count the frames of this write-ahead log that checkpoints have copied into the database, or return 0."""
    return _read_index(log, index)[1]


def _count_missing_frames(log: bytes, index: bytes) -> int:
    """Count the committed frames missing from the end of a write-ahead log, according to the log's index file."""
    frames, checkpointed = _read_index(log, index)
    if checkpointed >= frames:
        return 0
    return max(0, frames - max(0, len(log) - _HEADER_BYTES) // (_FRAME_BYTES + _PAGE_BYTES_USUAL))


def _read_index(log: bytes, index: bytes) -> tuple[int, int]:
    """Return the numbers of committed and of checkpointed frames that the log's index file states.

    That file is never synced, so both are 0 unless its header is consistent and belongs to this log.
    """
    if len(index) < INDEX_HEADER.size:
        return 0, 0
    header, copy, checkpointed = INDEX_HEADER.unpack(index)
    frames, salts = _INDEX.unpack(header)
    if header != copy or (len(log) >= _HEADER_BYTES and _HEADER.unpack_from(log)[4] != salts):
        return 0, 0
    return frames, checkpointed


def _find_frame_corruption(frames: Sequence[_LogFrame]) -> LogDamage | None:
    first = next((position for position, frame in enumerate(frames) if frame.status is not _FrameStatus.VALID), None)
    if first is None:
        return None
    is_proof = _has_frame_after_commit(frames[first:])
    if not is_proof and not _is_last_transaction_whole(frames[first:]):
        return None
    lost = sum(frame.is_commit and (frame.is_verified or frame.has_log_salts) for frame in frames[first:])
    problem = f"frame {first + 1} of {len(frames)} is invalid ({frames[first].problem})"
    return LogDamage(_format_reason(problem, lost), is_proof)


def _has_frame_after_commit(frames: Sequence[_LogFrame]) -> bool:
    """Return True if a valid write-ahead log frame directly follows a commit, which proves that commit was synced."""
    return any(
        end.is_commit and (end.is_verified or end.has_log_salts) and beginning.is_verified
        for end, beginning in pairwise(frames)
    )


def _is_last_transaction_whole(frames: Sequence[_LogFrame]) -> bool:
    """Return True if the write-ahead log's last transaction has its commit frame and at most one unreadable frame."""
    end = next((position for position, frame in enumerate(frames) if frame.is_commit and frame.is_verified), None)
    return end is not None and sum(not frame.is_verified for frame in frames[:end]) <= 1


def _format_reason(problem: str, transactions: int) -> str:
    counted = "1 transaction" if transactions == 1 else f"{transactions} transactions"
    return f"the write-ahead log is corrupt and lost at least {counted} that had been committed: {problem}"


# The header.


def _parse_header(raw_header: bytes) -> _LogHeader | None:
    """Parse the header of a write-ahead log. Return None if SQLite would reject it."""
    magic, version, page_bytes, _, salts, *stored = _HEADER.unpack(raw_header)
    if magic not in (_MAGIC_LITTLE, _MAGIC_BIG) or version != _FORMAT or page_bytes not in _PAGE_BYTES:
        return None
    is_big_endian = magic == _MAGIC_BIG
    if _checksum_of_words(raw_header[:24], is_big_endian) != tuple(stored):
        return None
    return _LogHeader(is_big_endian, page_bytes, salts, (stored[0], stored[1]))


def _headers_to_try(log: bytes) -> Iterator[_LogHeader]:
    """Yield the headers that a write-ahead log may have had before its header became corrupt.

    These are all valid headers that differ by one bit. There can be several, because a flip in the last salt looks like
    a flip in the checksum. If there are none, the header is rebuilt with the salts of the first frame.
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
            salts = log[_HEADER_BYTES + 8 : _HEADER_BYTES + 16]  # These are the first frame's salts.
            yield _LogHeader(is_big_endian, page_bytes, salts, (stored[0], stored[1]))


def _with_flipped_bit(content: bytes, bit: int) -> bytes:
    changed = bytearray(content)
    changed[bit // 8] ^= 1 << bit % 8
    return bytes(changed)


def _checksum_of_words(content: bytes, is_big_endian: bool) -> Checksum:
    s0 = 0
    s1 = 0
    for first, second in Struct(">II" if is_big_endian else "<II").iter_unpack(content):
        s0 = (s0 + first + s1) & _MASK
        s1 = (s1 + second + s0) & _MASK
    return s0, s1


# The frames.


def _parse_frames(log: bytes, header: _LogHeader) -> Iterator[_LogFrame]:
    """Verify and yield the frames of a write-ahead log.

    Stop one frame after the last frame whose salts match the log's header. The salts show which frames belong to this
    log.
    """
    size = _FRAME_BYTES + header.page_bytes
    frame_headers = [_FRAME.unpack_from(log, start) for start in range(_HEADER_BYTES, len(log) - size + 1, size)]
    positions_in_log = [position for position, raw_header in enumerate(frame_headers) if raw_header[2] == header.salts]
    frame_headers = frame_headers[: positions_in_log[-1] + 2 if positions_in_log else 1]
    chain = _ChecksumChain(header.page_bytes)
    previous_checksums = [header.checksum]
    """The possible checksums of the previous frame. For a lost frame, both the stored and the computed one."""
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
            frame = _LogFrame(_FrameStatus.ONE_BIT_FLIPPED, True, database_pages != 0, "a flipped bit in its checksum")
        elif has_log_salts and searched < _SEARCHES_MAX:
            searched += 1
            start = _HEADER_BYTES + position * size
            covered = log[start : start + 8] + log[start + _FRAME_BYTES : start + size]
            bit = chain.find_flipped_bit(covered, header.is_big_endian, computed, stored)
            if bit is not None:
                previous_checksums = [stored]
                pages = _with_flipped_bit(covered, bit)[4:8]
                where = "page number" if bit < 32 else "database size" if bit < 64 else "page"
                frame = _LogFrame(_FrameStatus.ONE_BIT_FLIPPED, True, any(pages), f"a flipped bit in its {where}")
        previous_in_log = has_log_salts or frame.is_verified
        yield frame


def _bits_apart(checksum: Checksum, other: Checksum) -> int:
    return (checksum[0] ^ other[0]).bit_count() + (checksum[1] ^ other[1]).bit_count()


# Each step of SQLite's checksum takes two words: s0 += first + s1; s1 += second + s0. This is linear modulo 2^32, so a
# frame's checksum equals its checksum computed from zero, plus the previous checksum times a constant matrix.


class _ChecksumChain:
    """Computes a log frame's checksum from the previous frame's checksum, for one page size."""

    def __init__(self, page_bytes: int) -> None:
        powers = [(1, 0, 0, 1)]
        for _ in range(1 + page_bytes // 8):
            a, b, c, d = powers[-1]  # One step multiplies by the matrix (1, 1, 1, 2).
            powers.append(((a + b) & _MASK, (a + 2 * b) & _MASK, (c + d) & _MASK, (c + 2 * d) & _MASK))
        self._over_frame = powers.pop()
        self._weights = [
            weight for a, b, c, d in reversed(powers) for weight in (((a + b) & _MASK, (c + d) & _MASK), (b, d))
        ]
        """The factors with which each 32-bit word of a frame contributes to the two halves of the checksum."""

    def advance(self, previous: Checksum, part: Checksum) -> Checksum:
        """Return the checksum of a write-ahead log frame, which continues from the checksum of the previous frame.

        `part` is the checksum of the frame alone, computed with a starting value of zero.
        """
        a, b, c, d = self._over_frame
        s0, s1 = previous
        return (a * s0 + b * s1 + part[0]) & _MASK, (c * s0 + d * s1 + part[1]) & _MASK

    def find_flipped_bit(
        self, covered: bytes, is_big_endian: bool, computed: Sequence[Checksum], stored: Checksum
    ) -> int | None:
        """Return the index of the bit in `covered` whose flip explains the stored checksum, or None."""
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
    """Yield the checksum of each of the first `count` write-ahead log frames alone, without chaining it to the previous
    one.
    """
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
    """Checksum all frames of a block in parallel, giving each frame a 64-bit lane of one large integer.

    Python's big-integer arithmetic makes this ten times as fast as a loop over the words.
    """
    low = int.from_bytes(b"\xff\xff\xff\xff\0\0\0\0" * lanes, "little")
    s0 = 0
    s1 = 0
    for step, position in enumerate((0, *range(3, pairs))):  # Skip the salts and the stored checksum.
        both = int.from_bytes(block[position::pairs].tobytes(), "little")
        first = both & low
        s0 += first + s1
        s1 += ((both ^ first) >> 32) + s0
        if step % _STEPS_BETWEEN_MASKS == 0:
            s0 &= low
            s1 &= low
    sums = [Struct(f"<{lanes}Q").unpack((total & low).to_bytes(8 * lanes, "little")) for total in (s0, s1)]
    return zip(*sums, strict=True)
