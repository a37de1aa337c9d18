"""Tests of the clock whose offset is read from a file, which tests use to skew the time of real nodes."""

from pathlib import Path

from kvstore.cluster.runtime.skewed_clock import RELOAD_INTERVAL_S, SkewedClock
from tests.support.memory_register import FakeClock

HOUR_MS = 3_600_000


def test_wall_clock_follows_the_offset_file(tmp_path: Path) -> None:
    """A missing or empty file means no offset, and invalid content keeps the last offset."""
    file = tmp_path / "offset"
    real_clock = FakeClock()
    skewed = SkewedClock(file, real_clock)

    def offset_ms() -> int:
        real_clock.advance(2 * RELOAD_INTERVAL_S)
        return skewed.wall_ms() - real_clock.wall_ms()

    assert offset_ms() == 0
    for text, expected in [
        ("3600000\n", HOUR_MS), ("an hour", HOUR_MS), ("1_000", HOUR_MS), ("9" * 16, HOUR_MS), (" -250 ", -250),
        ("+7", 7), ("", 0), ("5", 5),
    ]:  # fmt: skip
        file.write_text(text)
        assert offset_ms() == expected, text
    file.write_bytes(b"\xff\xfe")
    assert offset_ms() == 5
    file.unlink()
    assert offset_ms() == 0
    assert skewed.monotonic_s() == real_clock.monotonic_s()


def test_offset_file_is_read_only_once_per_reload_interval(tmp_path: Path) -> None:
    """Every request reads the wall clock, so reading the file each time would be too slow."""
    file = tmp_path / "offset"
    real_clock = FakeClock()
    file.write_text("1000")
    skewed = SkewedClock(file, real_clock)
    assert skewed.wall_ms() == real_clock.wall_ms() + 1000
    file.write_text("2000")
    assert skewed.wall_ms() == real_clock.wall_ms() + 1000
    real_clock.advance(2 * RELOAD_INTERVAL_S)
    assert skewed.wall_ms() == real_clock.wall_ms() + 2000
