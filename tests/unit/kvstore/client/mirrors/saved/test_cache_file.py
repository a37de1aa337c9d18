"""The cache file of a mirror, with several writers, damage and unusable paths."""

import itertools
import os
import random
import resource
from concurrent.futures import ThreadPoolExecutor
from math import inf
from pathlib import Path

import pytest

import kvstore
from kvstore import MirroredValue, output_files
from kvstore.client.mirrors.saved.cache_file import RECLAIM_INTERVAL_S, CacheFile, CacheLocation
from kvstore.client.mirrors.saved.state_log import APPENDED_BYTES_MIN, Stamp
from kvstore.client.mirrors.state import MirrorSettings


class Worker:
    """Saves states that map keys to versions. Each worker has its own clock, as after a reboot."""

    def __init__(
        self, path: Path, *, is_atomic: bool = False, value: bytes = b"v", bytes_max: int = 1 << 30, token: bytes = b""
    ) -> None:
        self._now_s = itertools.count(random.randrange(10**6)).__next__
        self._is_atomic, self._value = is_atomic, value
        settings = MirrorSettings("", inf, bytes_max, 5, is_atomic)
        self._file = CacheFile(CacheLocation(path, bytes(32), token), settings, {}, self._now_s)
        loaded = self._file.load()
        self.state = loaded and {key: int(found.version) for key, found in loaded.items()}
        self.confirm()

    def confirm(self) -> None:
        self._current_at_s = self._now_s()

    def save(self, **state: int) -> None:
        changed = {key for key, _ in state.items() ^ (self.state or {}).items()}
        deletions = [(key, f"{self.state[key]:016}") for key in changed - state.keys()]
        self.state = state
        values = {key: MirroredValue(key, self._value, f"{version:016}") for key, version in state.items()}
        self._file.save(values, changed, Stamp(self._is_atomic, "", self._current_at_s), deletions)


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "cache"


def test_worker_that_is_behind_changes_nothing(path: Path) -> None:
    ahead, behind = Worker(path), Worker(path)
    for worker in (ahead, behind):
        worker.save(a=1, deleted=1)
    ahead.save(a=2, deleted=2, brief=2)
    ahead.save(a=3, added=3)
    for state in ({"a": 1, "deleted": 1}, {"a": 2, "deleted": 2, "brief": 2}, ahead.state):
        behind.save(**state)
        assert Worker(path).state == ahead.state
    behind.save(a=4)
    assert Worker(path).state == {"a": 4}


@pytest.mark.parametrize("is_atomic", [False, True])
@pytest.mark.parametrize(("saved_version", "expected"), [(1, {}), (2, {}), (3, {"brief": 3})])
def test_deletion_replaces_only_the_versions_before_it(
    path: Path, is_atomic: bool, saved_version: int, expected: dict[str, int]
) -> None:
    worker = Worker(path, is_atomic=is_atomic)
    worker.state = {"brief": 2}
    Worker(path, is_atomic=is_atomic).save(brief=saved_version)
    worker.save()
    assert Worker(path).state == expected


def test_restored_state_replaces_higher_versions(path: Path) -> None:
    cut_off = Worker(path)
    cut_off.save(a=9, b=9)
    Worker(path).save(a=1)
    cut_off.save(a=9, b=9)
    assert Worker(path).state == {"a": 1}


def test_atomic_state_is_saved_only_as_a_whole(path: Path) -> None:
    Worker(path).save(a=1, b=1)
    atomic = Worker(path, is_atomic=True)
    assert atomic.state == {"a": 1, "b": 1}
    atomic.save(a=1, b=1)
    assert Worker(path, is_atomic=True).state == {"a": 1, "b": 1}
    Worker(path).save(a=3, b=1)
    atomic.save(a=2, b=2)
    assert Worker(path).state == {"a": 3, "b": 1}


def test_atomic_worker_that_skipped_a_state_saves_the_next_one(path: Path) -> None:
    ahead, behind = Worker(path, is_atomic=True), Worker(path, is_atomic=True)
    for worker in (ahead, behind):
        worker.save(a=1)
    behind.save(a=2, brief=2)
    ahead.save(a=4)
    assert Worker(path).state == {"a": 4}
    behind.save(a=3, brief=3)
    assert Worker(path).state == {"a": 4}


def test_atomic_worker_keeps_a_key_that_it_has_yet_to_receive(path: Path) -> None:
    first, second = Worker(path, is_atomic=True), Worker(path, is_atomic=True)
    for worker in (first, second):
        worker.save(a=1)
    first.save(a=1, added=3)
    second.save(a=2)
    assert "added" in Worker(path).state
    second.save(a=2, added=3)
    assert Worker(path).state == {"a": 2, "added": 3}


@pytest.mark.parametrize(
    ("clock_id", "current_at_s", "kept"), [("boot", 3, "second"), ("boot", 1, "first"), ("other", 3, "first")]
)
def test_atomic_states_without_a_common_key_are_ordered_by_a_shared_clock(
    path: Path, clock_id: str, current_at_s: float, kept: str
) -> None:
    for key, stamp in (("first", Stamp(True, "boot", 1, 2)), ("second", Stamp(True, clock_id, current_at_s, 4))):
        file = CacheFile(CacheLocation(path, bytes(32)), MirrorSettings("", inf, 9999, 5, True), {}, lambda: 5)
        file.save({key: MirroredValue(key, b"v", "1")}, [key], stamp)
    assert Worker(path).state == {kept: 1}


def test_forked_worker_takes_no_keys_from_another_token(path: Path) -> None:
    def keys_after_fork() -> set[str]:
        inherited = {"a": MirroredValue("a", b"v", f"{1:016}")}
        file = CacheFile(CacheLocation(path, bytes(32), b"narrow"), MirrorSettings("", inf, 9999, 5), inherited, float)
        return set(file.load_if_newer(inherited, Stamp()) or inherited)

    narrow = Worker(path, token=b"narrow")
    narrow.save(a=1)
    Worker(path, token=b"wide").save(a=2, secret=2)
    assert keys_after_fork() == {"a"}
    narrow.save(a=3)
    assert keys_after_fork() == {"a"}
    narrow.confirm()
    narrow.save(a=3, b=4)
    assert keys_after_fork() == {"a", "b"}


def test_concurrent_writers_never_take_the_file_back(path: Path, caplog) -> None:
    def work(worker: Worker) -> None:
        last = 0
        for version in range(1, 40):
            worker.save(a=version, b=version)
            state = Worker(path).state
            assert state["a"] == state["b"] >= max(last, version)
            last = state["a"]

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(work, [Worker(path, value=bytes(10_000)) for _ in range(4)]))
    assert (caplog.text, list(path.parent.iterdir())) == ("", [path])
    assert path.stat().st_size < 2 * APPENDED_BYTES_MIN


def test_change_is_appended_and_an_idle_mirror_writes_nothing(path: Path) -> None:
    worker = Worker(path)
    worker.save(**dict.fromkeys(map(str, range(1_000)), 1))
    first = path.stat()
    worker.save(**worker.state, added=2)
    second = path.stat()
    assert (second.st_ino, second.st_mode & 0o777) == (first.st_ino, 0o600)
    assert second.st_size - first.st_size < 200
    worker.confirm()
    worker.save(**worker.state)
    assert path.stat().st_mtime_ns == second.st_mtime_ns
    assert Worker(path, bytes_max=1_000).state is None


def test_idle_mirror_takes_its_file_back_at_a_limited_rate(path: Path, caplog) -> None:
    def open_file(source: bytes) -> CacheFile:
        return CacheFile(CacheLocation(path, source * 32), MirrorSettings("", inf, 9999, 5), {}, lambda: now_s)

    now_s, values = 0.0, {"a": MirroredValue("a", b"v", "1")}
    running = open_file(b"n")
    running.save(values.copy(), values, Stamp())
    for now_s, expected in ((1, values), (2, None), (1 + RECLAIM_INTERVAL_S, values)):
        open_file(b"o").save({}, (), Stamp())
        running.save(values.copy(), (), Stamp(current_at_s=now_s))
        assert open_file(b"n").load() == expected
    assert caplog.text.count("Conflicting cache file") == 1


def test_any_damage_is_noticed_and_repaired(path: Path, caplog) -> None:
    for version in (1, 2):
        Worker(path).save(a=version)
    intact = path.read_bytes()
    for offset, byte in enumerate(intact):
        for damaged in (intact[:offset], intact[:offset] + bytes([byte ^ 1]) + intact[offset + 1 :]):
            path.write_bytes(damaged)
            assert Worker(path).state is None
    assert caplog.text.count("Ignoring the cache file") == 2 * len(intact)
    Worker(path).save(a=3)
    assert Worker(path).state == {"a": 3}


def test_full_disk_keeps_the_last_state_and_warns_once(path: Path, caplog) -> None:
    worker = Worker(path, value=bytes(2 << 20))
    worker.save(a=1)
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (3 << 20, limits[1]))
    try:
        worker.save(a=2)
        worker.save(a=3)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert (Worker(path).state, caplog.text.count("Cannot write")) == ({"a": 1}, 1)
    worker.save(a=3)
    assert Worker(path).state == {"a": 3}


def test_first_save_restores_the_mode_and_removes_only_its_own_leftovers(path: Path) -> None:
    with output_files.replacing(path) as own, output_files.replacing(path.with_name("other")) as other:
        leftovers = [Path(own.name), Path(other.name)]
    Worker(path).save(a=1)
    path.chmod(0o644)
    for leftover in leftovers:
        leftover.touch()
    Worker(path).save(a=1)
    assert ([leftover.exists() for leftover in leftovers], path.stat().st_mode & 0o777) == ([False, True], 0o600)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a file away")
def test_file_of_another_user_is_left_alone(path: Path) -> None:
    Worker(path).save(a=1)
    os.chown(path, 12345, -1)
    content, worker = path.read_bytes(), Worker(path)
    assert worker.state is None
    worker.save(a=2)
    assert path.read_bytes() == content


@pytest.mark.parametrize("kind", ["directory", "fifo", "missing directory", "link loop"])
def test_unusable_path_does_not_stop_the_mirror(path: Path, kind: str, caplog) -> None:
    {
        "directory": path.mkdir,
        "fifo": lambda: os.mkfifo(path),
        "missing directory": lambda: path.symlink_to("missing/cache"),
        "link loop": lambda: path.symlink_to(path),
    }[kind]()
    with kvstore.open(path.with_name("app.db")) as db, db.mirror(cache_file=path) as mirror:
        mirror.sync(db.put("key", "v"))
        assert mirror["key"].text == "v"
    assert (caplog.text.count("Cannot write the cache file"), path.is_file()) == (1, False)


def test_invalid_path_is_rejected(path: Path) -> None:
    with kvstore.open(path) as db:
        for invalid in ("", "a\0", path):
            with pytest.raises(kvstore.BadRequest, match="cache_file"):
                db.mirror(cache_file=invalid)
        with pytest.raises(TypeError, match="cache_file"):
            db.mirror(cache_file=True)
