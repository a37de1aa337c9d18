"""Watches, mirrors and sessions across outages, rollbacks, pauses and forks. Tested on a file, a node and etcd."""

import os
import shutil
import signal
import sqlite3
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

import kvstore
from tests.support.cli_runner import Cli, wait_for_stderr
from tests.support.client_helpers import assert_position_is_lost, next_events
from tests.support.cluster_harness import ClusterHarness, clean_environment, wait_until
from tests.support.etcd import EtcdCluster
from tests.support.http_client import Client
from tests.support.mirrors import BOUND_S, assert_reaches, texts
from tests.support.repository import ROOT
from tests.support.tiers import extended


@dataclass
class Backend:
    address: str
    data: Path
    stopped: Callable[[], AbstractContextManager[None]]

    @property
    def read_timeout_s(self) -> float:
        """A node waits for a missing version until the timeout; the other stores respond at once."""
        return 3 if self.address.startswith("http") else 30

    def save(self) -> None:
        with self.stopped():
            copy = shutil.copytree if self.data.is_dir() else shutil.copyfile
            copy(self.data, self.data.with_name("saved"))

    def roll_back(self) -> None:
        saved = self.data.with_name("saved")
        with self.stopped():
            if saved.is_dir():
                shutil.rmtree(self.data)
                shutil.copytree(saved, self.data)
            else:
                with self.data.open("r+b") as file:  # without truncating first, so that no reader finds it empty
                    file.truncate(file.write(saved.read_bytes()))


@pytest.fixture(params=["file", "node", "etcd"])
def backend(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Backend]:
    @contextmanager
    def locked_file() -> Iterator[None]:
        with closing(sqlite3.connect(tmp_path / "app.db", timeout=30)) as connection:
            connection.execute("BEGIN EXCLUSIVE")
            yield

    @contextmanager
    def stopped_node() -> Iterator[None]:
        nodes.kill("n1")
        yield
        nodes.restart("n1")

    @contextmanager
    def stopped_etcd() -> Iterator[None]:
        etcd.kill(0)
        yield
        etcd.start(0)

    if request.param == "file":
        yield Backend(f"file:{tmp_path / 'app.db'}", tmp_path / "app.db", locked_file)
    elif request.param == "node":
        with ClusterHarness(tmp_path, 1, flags=["--new-cluster"]) as nodes:
            yield Backend(nodes.url("n1"), nodes.data("n1"), stopped_node)
    else:
        with EtcdCluster(tmp_path, 1) as etcd:
            yield Backend(etcd.address, tmp_path / "m0", stopped_etcd)


def follow(watch: kvstore.Watch, mirror: dict[str, str], expected: dict[str, str]) -> kvstore.Event:
    """Apply events to the mirror until it equals what is expected, and return the last one."""
    while True:
        (event,) = next_events(watch)
        if event.kind == "put":
            mirror[event.key] = event.text
        else:
            mirror.pop(event.key, None)
        if mirror == expected:
            return event


@pytest.mark.quick_on("node")
@pytest.mark.parametrize("snapshot", [False, extended(True)])
def test_rollback_resets_watches_and_fails_sessions(backend: Backend, snapshot: bool) -> None:
    good = {"app/changed": "good", "app/deleted": "good"}
    mirror = {}
    with kvstore.connect(backend.address, timeout=30) as db:
        db.batch([kvstore.Put(key, value) for key, value in good.items()])
        backend.save()
        with db.watch("app/", values=True, initial=True, snapshot=snapshot) as watch:
            follow(watch, mirror, good)
            session = db.session()
            session.put("app/changed", "bad")
            db.delete("app/deleted")
            added = session.put("app/added", "bad")
            last = follow(watch, mirror, {"app/changed": "bad", "app/added": "bad"})

            backend.roll_back()
            follow(watch, mirror, good)
            assert watch.resets == 1
            with pytest.raises(kvstore.VersionLost, match="start a new session"):
                db.session(session.header).get("app/changed", timeout=backend.read_timeout_s)

            again = db.put("app/added", "again")  # etcd gives it a lower version than the lost write had
            assert (again.version < added.version) == backend.address.startswith("etcd")
            follow(watch, mirror, good | {"app/added": "again"})
        for _ in range(3):  # etcd passes the revision in the saved id
            db.put("other", "")
        assert_position_is_lost(db.watch("app/", values=True, after=last.id, snapshot=snapshot))


@pytest.mark.quick_on("file")
def test_resumed_watch_survives_a_reset_once_it_has_caught_up(backend: Backend) -> None:
    with kvstore.connect(backend.address, timeout=30) as db:
        db.put("app/kept", "1")
        backend.save()
        with db.watch("app/") as watch:
            db.put("app/lost", "1")
            (last,) = next_events(watch)
        copy = {"app/kept": "1", "app/lost": "1"}
        with db.watch("app/", values=True, after=last.id) as resumed:
            db.put("app/new", "1")
            follow(resumed, copy, copy | {"app/new": "1"})
            backend.roll_back()
            follow(resumed, copy, {"app/kept": "1"})
            assert resumed.resets == 1


@pytest.mark.extended
@pytest.mark.parametrize("backend", ["etcd"], indirect=True)
def test_watch_resets_when_a_restored_etcd_reuses_a_version(backend: Backend) -> None:
    with kvstore.connect(backend.address, timeout=30) as db:
        db.put("app/key", "first")
        backend.save()
        with db.watch("app/", values=True) as watch:
            lost = db.put("app/key", "lost")
            (event,) = next_events(watch)
            # The watch reads only one batch ahead, so this unread event keeps it from seeing the restore too early.
            db.put("app/key", "unread")
            wait_until(watch._watch._reader.batch.done, "the event to be read ahead")
            backend.roll_back()
            assert db.put("app/key", "other").version == lost.version
            db.put("app/key", "newest")
            assert [change.text for change in next_events(watch, 2)] == ["unread", "newest"]
        assert_position_is_lost(db.watch("app/", values=True, after=event.id))
        with db.watch("app/", values=True, after=event.id.partition("-")[0]) as from_older_release:
            assert (next_events(from_older_release)[0].text, from_older_release.resets) == ("newest", 0)


@pytest.mark.extended
def test_outage_is_reported_to_the_application_and_in_the_log(
    backend: Backend, caplog: pytest.LogCaptureFixture
) -> None:
    with (
        kvstore.connect(backend.address, timeout=30) as db,
        db.watch("app/") as unlimited,
        db.watch("app/", max_outage=0.2) as limited,
        Cli([backend.address]).started("watch", "app/", "--max-outage", "3s") as command,
    ):
        try:
            wait_for_stderr(command, b"watching")
            assert (unlimited.is_connected, unlimited.disconnected_for) == (True, 0)
            with backend.stopped():
                wait_until(lambda: not unlimited.is_connected, "the outage to be noticed without a call of next()")
                with pytest.raises(kvstore.Unavailable, match="may be stale"):
                    limited.next(30)
                wait_for_stderr(command, b"is disconnected and keeps retrying")
                assert command.wait(30) == 5
                wait_until(lambda: "is disconnected" in caplog.text, "the warning")
                assert unlimited.disconnected_for > 1
        finally:
            command.kill()
        wait_until(lambda: unlimited.is_connected, "the watch to reconnect")
        assert ("connected again" in caplog.text, limited.is_connected) == (True, False)
        db.put("app/key", "")
        assert next_events(unlimited)[0].key == "app/key"


@pytest.mark.quick_on("file")
def test_read_of_an_absent_key_at_a_version_the_store_never_had_raises_version_lost(backend: Backend) -> None:
    with kvstore.connect(backend.address, timeout=30) as db:
        db.put("key", "")
        assert db.get("key", at_least=db.delete("key").version) is None
        with pytest.raises(kvstore.VersionLost) as error:
            db.get("absent", at_least="7000000000000000", timeout=backend.read_timeout_s)
        assert isinstance(error.value, kvstore.QuorumUnavailable)
        assert (error.value.code, error.value.status in (None, 503)) == ("version-lost", True)


@pytest.mark.extended
def test_watch_mirror_and_session_notice_a_restore_from_backup_at_the_same_address(tmp_path: Path) -> None:
    mirror = {}
    backup = str(tmp_path / "backup")
    with ClusterHarness(tmp_path, 1, replicas=1) as nodes, kvstore.connect(nodes.endpoints, timeout=30) as db:
        db.put("app/kept", "good")
        assert Cli(nodes.endpoints)("backup", backup).code == 0
        session = db.session()
        session.put("app/kept", "bad")
        session.put("app/added", "bad")
        with db.watch("app/", values=True, initial=True) as watch, db.mirror("app/", max_staleness=BOUND_S) as bounded:
            follow(watch, mirror, {"app/kept": "bad", "app/added": "bad"})
            nodes.kill("n1")
            shutil.rmtree(nodes.data("n1"))
            nodes.restart("n1")
            assert_reaches(bounded, {})
            assert Cli(nodes.endpoints)("restore", backup).code == 0
            assert_reaches(bounded, {"app/kept": "good"})
            follow(watch, mirror, {"app/kept": "good"})
        with closing(Client(nodes.http_address("n1"))) as http:
            response = http.call("GET", "/v1/kv/app/added", None, {"KV-Session": session.header})
        assert (response.status, response.json()["code"]) == (409, "version-lost")
        assert "KV-Session: new" in response.json()["detail"]
        assert session.get("app/kept").text == "good", "a restored key has a new, higher version"


@pytest.mark.quick_on("file")
def test_mirror_follows_a_rollback_and_reports_the_differences(backend: Backend) -> None:
    def on_change(key, old, new) -> None:
        changes.add((key, old and old.text, new and new.text))

    good, changes = {"app/changed": "good", "app/deleted": "good", "app/kept": "good"}, set()
    with kvstore.connect(backend.address, timeout=30) as db:
        db.put_many(good)
        backend.save()
        db.txn([kvstore.Put("app/changed", "bad"), kvstore.Put("app/added", "bad"), kvstore.Delete("app/deleted")])
        with db.mirror("app/", max_staleness=BOUND_S, on_change=on_change) as mirror:
            backend.roll_back()
            assert_reaches(mirror, good)
            wait_until(lambda: len(changes) >= 3, "the callbacks")
            assert changes == {
                ("app/changed", "bad", "good"),
                ("app/added", "bad", None),
                ("app/deleted", None, "good"),
            }
            db.put("app/added", "again")
            assert_reaches(mirror, good | {"app/added": "again"})


def test_mirror_of_a_file_that_a_rename_has_replaced_says_so(tmp_path: Path) -> None:
    with kvstore.open(tmp_path / "new.db") as db:
        db.put("key", "new")
    with kvstore.open(tmp_path / "app.db", timeout=30) as db:
        db.put("key", "old")
        bounded, unbounded = db.mirror(max_staleness=BOUND_S), db.mirror()
        (tmp_path / "new.db").replace(tmp_path / "app.db")
        wait_until(lambda: bounded._state.error and bounded.age > BOUND_S, "the mirror to notice")
        with pytest.raises(kvstore.Unavailable, match="removed or replaced"):
            bounded.get("key")
        assert texts(unbounded) == {"key": "old"}


@contextmanager
def mirroring_process(backend: Backend, situation: str) -> Iterator[subprocess.Popen]:
    command = [sys.executable, "-m", "tests.e2e.client.mirroring_process", backend.address, situation]
    with subprocess.Popen(command, cwd=ROOT, env=clean_environment(), stderr=subprocess.PIPE, text=True) as process:
        try:
            yield process
            errors = process.communicate(timeout=120)[1]
            assert (process.returncode, "Traceback" in errors) == (0, False), errors
        finally:
            process.kill()


@pytest.mark.extended
def test_paused_mirror_is_never_stale_even_if_a_restore_reuses_its_version(backend: Backend) -> None:
    with kvstore.connect(backend.address, timeout=30) as db:
        db.put("app/key", "saved")
        backend.save()
        with mirroring_process(backend, "paused") as process:
            assert os.WIFSTOPPED(os.waitpid(process.pid, os.WUNTRACED)[1])
            lost = db.get("app/key")
            backend.roll_back()
            assert (db.put("app/key", "second").version == lost.version) == backend.address.startswith("etcd")
            time.sleep(BOUND_S)
            process.send_signal(signal.SIGCONT)


@pytest.mark.extended
@pytest.mark.parametrize("situation", ["fork", "fork_without_hooks", "fork_with_async_client"])
def test_mirror_works_in_the_child_and_the_parent_of_a_fork(backend: Backend, situation: str) -> None:
    with mirroring_process(backend, situation):
        pass
