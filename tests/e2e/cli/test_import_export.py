"""`kvstore import` and `export` on real nodes: every byte survives the round trip, despite interrupts and crashes."""

import json
import os
import re
import signal
import socket
import subprocess
import time
import urllib.request
from pathlib import Path
from urllib.parse import urlencode

import pytest

from kvstore import Put, connect
from kvstore.tools.transfer.export_format import MANIFEST_PATH
from kvstore.tools.transfer.target_directory import TargetDirectory
from tests.e2e.cli.directories import contents
from tests.support.cli_runner import Cli
from tests.support.cluster_harness import ClusterHarness, kvstore_command, wait_until
from tests.support.http_client import Client
from tests.support.requirements import cannot_run, require_program
from tests.support.tiers import extended

FILE_COUNT = 1_000


@pytest.fixture
def prefix(request: pytest.FixtureRequest) -> str:
    return f"{request.node.name}/"


@pytest.fixture
def many_files(tmp_path: Path) -> Path:
    directory = tmp_path / "many"
    for number in range(FILE_COUNT):
        path = directory / f"{number % 7}" / f"{number}.txt"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(b"%d " % number * 50)
    return directory


def count_keys(cluster: ClusterHarness, prefix: str) -> int:
    """Return the number of keys under the prefix, up to 1,000."""
    query = urlencode({"prefix": prefix, "limit": 1000, "consistency": "weak"})
    with urllib.request.urlopen(cluster.url("n1", f"/v1/kv?{query}"), timeout=10) as response:
        return len(json.load(response)["keys"])


def test_directory_survives_import_and_export_byte_for_byte(cli: Cli, tmp_path: Path, prefix: str) -> None:
    source = tmp_path / "source"
    for name in ("plain.txt", "deep/er/a+b c%2F.bin", ".hidden/🦆", "back\\slash", "-o", "line\nbreak"):
        (source / name).parent.mkdir(parents=True, exist_ok=True)
        (source / name).write_bytes(os.urandom(2000))
    (source / "empty").write_bytes(b"")
    before = contents(source)
    imported = cli("import", str(source), "--prefix", prefix)
    assert (imported.code, imported.json()) == (0, {"stored": 7, "unchanged": 0, "failed": []}), imported.err
    assert contents(source) == before
    assert cli("get", f"{prefix}plain.txt", "-o", "json").json()["content_type"] == "text/plain"

    target = tmp_path / "target"
    exported = cli("export", str(target), "--prefix", prefix)
    assert (exported.code, exported.json()["written"]) == (0, 7), exported.err
    assert contents(target) == before

    assert cli("import", str(source), "--prefix", prefix).json()["unchanged"] == 7
    (source / "empty").write_bytes(b"no more")
    (target / "plain.txt").write_bytes(b"changed")
    assert cli("import", str(source), "--prefix", prefix).json()["stored"] == 1
    assert cli("export", str(target), "--prefix", prefix).json() == {
        "written": 2,
        "unchanged": 5,
        "gone": 0,
        "failed": [],
    }
    assert contents(target) == contents(source)


def test_files_that_cannot_be_stored_are_reported_and_the_rest_are_imported(
    cli: Cli, tmp_path: Path, prefix: str
) -> None:
    source = tmp_path / "source"
    source.mkdir()
    (source / "good").write_bytes(b"good")
    (source / "link").symlink_to("/etc/hostname")
    (source / "circle").symlink_to(".")
    os.mkfifo(source / "pipe")
    with socket.socket(socket.AF_UNIX) as bound:
        bound.bind(str(source / "socket"))
    Path(os.fsdecode(os.fsencode(source) + b"/\xff\xfe")).write_bytes(b"no UTF-8")
    (source / "large").write_bytes(bytes((1 << 20) + 1))
    (source / "huge").write_bytes(bytes((16 << 20) + 1))
    long = Path(source, *["d" * 250] * 5)
    long.mkdir(parents=True)
    (long / "deep").write_bytes(b"its key is too long")
    imported = cli("import", str(source), "--prefix", prefix)
    assert imported.code == 1
    report = imported.json()
    assert report["stored"] == 1
    reasons = {failure["path"][-10:]: failure["reason"] for failure in report["failed"]}
    assert {
        name: reason.split(":")[0] for name, reason in reasons.items() if "413" not in reason and "400" not in reason
    } == {
        "link": "symbolic links are not followed",
        "circle": "symbolic links are not followed",
        "pipe": "not a regular file",
        "socket": "not a regular file",
        "\\xff\\xfe": "the path is not valid UTF-8, so it cannot be a key",
        "huge": "the value is larger than 16,777,216 bytes, which is more than any node accepts "
        "(a node's limit is set by --value-bytes-max and is 1 MiB by default)",
    }
    assert "413 too-large" in reasons["large"]
    assert "400 bad-key" in reasons["ddddd/deep"]
    assert "skipped pipe" in imported.err
    assert cli("list", prefix).json()["keys"][0]["key"] == f"{prefix}good"


def test_export_and_import_preserve_every_key_with_its_content_type_and_ttl(
    cli: Cli, clients: dict[str, Client], tmp_path: Path, prefix: str
) -> None:
    client = clients["n1"]
    content_types = {"": "text/plain; charset=utf-8", "1h": "image/png", "400d": "application/octet-stream"}
    keys = [
        "a",
        "a/b",
        "a.css",
        "",
        "/",
        "..",
        "../up",
        "/absolute",
        "a//b",
        "end/",
        "x" * 300,
        "\x01",
        ".kvstore-export",
    ]
    for number, key in enumerate(keys):
        ttl, content_type = list(content_types.items())[number % 3]
        put = client.put(
            f"{prefix}old/{key}", key.encode(), {"Content-Type": content_type}, **({"ttl": ttl} if ttl else {})
        )
        assert put.status == 200, put
    target = tmp_path / "target"
    new = f"{prefix}new/"
    old = f"{prefix}old/"
    exported = cli("export", str(target), "--prefix", old)
    assert (exported.code, exported.json()) == (0, {"written": len(keys), "unchanged": 0, "gone": 0, "failed": []})
    assert contents(tmp_path).keys() == {f"target/{path}" for path in contents(target)}
    imported = cli("import", str(target), "--prefix", new)
    assert (imported.code, imported.json()) == (0, {"stored": len(keys), "unchanged": 0, "failed": []}), imported.err

    def row(key: str) -> tuple[bytes, str, float]:
        found = client.get(key)
        return found.body, found.headers["content-type"], float(found.headers.get("kv-expires-in", "inf"))

    for key in keys:
        value, content_type, ttl_s = row(old + key)
        assert row(new + key) == (value, content_type, pytest.approx(ttl_s, abs=5)), key

    client.put(f"{new}a", b"a", {"Content-Type": "text/css"})
    client.put(f"{new}a/b", b"a/b", {"Content-Type": "image/png"}, ttl="5m")
    assert cli("import", str(target), "--prefix", new).json()["stored"] >= 2  # more if slow responses shift a TTL
    assert [row(f"{new}{key}")[1:] for key in ("a", "a/b")] == [
        ("text/plain; charset=utf-8", float("inf")),
        ("image/png", pytest.approx(3_600, abs=300)),
    ]


def test_expired_keys_unrelated_files_and_a_corrupt_manifest_are_reported(
    cli: Cli, tmp_path: Path, prefix: str
) -> None:
    cli("put", f"{prefix}brief", "1", "--ttl", "1h")
    cli("put", f"{prefix}lasting", "2")
    (tmp_path / "mine").write_bytes(b"3")
    refused = cli("export", str(tmp_path), "--prefix", prefix)
    assert (refused.code, contents(tmp_path)) == (1, {"mine": b"3"})
    assert "would store 'mine'" in refused.err
    (tmp_path / "mine").unlink()
    assert cli("export", str(tmp_path), "--prefix", prefix).json()["written"] == 2
    (tmp_path / "mine").write_bytes(b"3")
    manifest = tmp_path / MANIFEST_PATH
    manifest.write_text(re.sub('"expires_at":"20', '"expires_at":"19', manifest.read_text()))
    imported = cli("import", str(tmp_path), "--prefix", f"{prefix}new/")
    assert (imported.code, imported.json()["stored"]) == (0, 2)
    assert imported.json()["expired"] == [f"{prefix}new/brief"]
    assert "brief" in imported.err
    manifest.write_text("{")
    rejected = cli("import", str(tmp_path), "--prefix", f"{prefix}newer/")
    assert (rejected.code, cli("list", f"{prefix}newer/").json()["keys"]) == (1, [])
    assert "notes.txt: line 1" in rejected.err


@pytest.mark.extended
def test_full_disk_is_reported_and_the_next_export_resumes(
    cli: Cli, clients: dict[str, Client], tmp_path: Path, prefix: str
) -> None:
    """The export writes to a small tmpfs in a private mount namespace, which disappears with the test's processes."""
    require_program("unshare")
    for number in range(20):
        assert clients["n1"].put(f"{prefix}{number}", bytes(20_000)).status == 200
    script = (
        'disk=$1; shift; mount -t tmpfs -o size=200k none "$disk" || exit 77; '
        '"$@"; echo " code $?"; mount -o remount,size=99m "$disk"; "$@"; echo " code $?"'
    )
    command = [*kvstore_command(), "export", str(tmp_path), "--prefix", prefix]
    result = subprocess.run(
        ["unshare", "--user", "--map-root-user", "--mount", "sh", "-c", script, "sh", str(tmp_path), *command],
        env=cli.environment(),
        capture_output=True,
        text=True,
        check=False,
    )
    if result.returncode == 77 or result.stderr.startswith("unshare:"):
        cannot_run(f"mounting a file system is not permitted here: {result.stderr}")
    assert "No space left on device" in result.stderr
    assert result.stdout.split(" code ")[1].startswith("1\n{")
    report = json.loads(result.stdout.split(" code ")[1][1:])
    assert report["written"] + report["unchanged"] == 20
    assert report["unchanged"] > 0


@pytest.mark.parametrize("signum", [extended(signal.SIGINT), signal.SIGKILL])
@pytest.mark.extended
def test_interrupted_import_and_export_resume(
    cli: Cli, cluster3: ClusterHarness, many_files: Path, tmp_path: Path, prefix: str, signum: signal.Signals
) -> None:
    before = contents(many_files)
    running = cli.started("import", str(many_files), "--prefix", prefix, "--concurrency", "1")
    wait_until(lambda: count_keys(cluster3, prefix) >= 50, "the first keys to arrive")
    running.send_signal(signum)
    _, err = running.communicate(timeout=60)
    assert running.returncode == (130 if signum != signal.SIGKILL else -signum), err.decode()
    stopped_at = count_keys(cluster3, prefix)
    assert 50 <= stopped_at < FILE_COUNT

    resumed = cli("import", str(many_files), "--prefix", prefix)
    assert resumed.code == 0, resumed.err
    report = resumed.json()
    assert report["stored"] + report["unchanged"] == FILE_COUNT
    assert report["unchanged"] >= 50
    assert contents(many_files) == before

    target = tmp_path / "target"
    exporting = cli.started("export", str(target), "--prefix", prefix, "--concurrency", "1")
    while not target.exists() or len(contents(target)) <= 50:
        # The export is quick, so it runs in short steps and is paused while the test looks at its files.
        assert exporting.poll() is None
        exporting.send_signal(signal.SIGCONT)
        time.sleep(0.005)
        exporting.send_signal(signal.SIGSTOP)
        os.waitid(os.P_PID, exporting.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)  # A signal takes effect later.
    exporting.send_signal(signum)
    exporting.send_signal(signal.SIGCONT)
    exporting.communicate(timeout=60)
    partial = contents(target)
    if signum == signal.SIGKILL:  # partial files stay in .kvstore-export/ until the next run
        partial = {name: value for name, value in partial.items() if not name.startswith(".kvstore-export/")}
    assert 50 <= len(partial) < FILE_COUNT
    assert partial.items() <= before.items()  # only complete files
    exported = cli("export", str(target), "--prefix", prefix)
    assert exported.json()["unchanged"] >= 50, exported.err
    assert contents(target) == before


@pytest.mark.extended
def test_import_survives_a_node_crash(
    cli: Cli, cluster3: ClusterHarness, many_files: Path, tmp_path: Path, prefix: str
) -> None:
    running = cli.started("import", str(many_files), "--prefix", prefix, "--concurrency", "4")
    wait_until(lambda: count_keys(cluster3, prefix) >= 50, "the first keys to arrive")
    cluster3.kill("n1")  # the node that the import talks to
    assert running.poll() is None, "the import finished before the node was killed"
    cluster3.restart("n1")
    out, err = running.communicate(timeout=120)
    assert running.returncode == 0, err.decode()
    assert json.loads(out)["stored"] == FILE_COUNT
    target = tmp_path / "target"
    assert Cli([cluster3.url("n3")])("export", str(target), "--prefix", prefix).code == 0
    assert contents(target) == contents(many_files)


def test_import_stops_at_give_up_after_and_explains_how_to_resume(many_files: Path) -> None:
    result = Cli(["http://127.0.0.1:1"])("import", str(many_files), "--give-up-after", "300ms")
    assert result.code == 8
    assert "gave up after 0.3 s" in result.err
    assert "again to resume" in result.err


def test_two_exports_cannot_write_to_the_same_directory(cli: Cli, tmp_path: Path, prefix: str) -> None:
    cli("put", f"{prefix}k", "v")
    with TargetDirectory(tmp_path):
        result = cli("export", str(tmp_path), "--prefix", prefix)
    assert result.code == 1
    assert "another export" in result.err


@pytest.mark.extended
def test_key_gives_way_to_a_directory_that_is_listed_on_a_later_page(cli: Cli, tmp_path: Path) -> None:
    store = f"file:{tmp_path / 'store.db'}"
    with connect(store) as client:
        client.batch([Put(f"a-{number}", "between") for number in range(1_000)])
        client.batch([Put("a", "first"), Put("a/b", "last")])
    target = tmp_path / "target"
    assert cli("export", str(target), "--endpoints", store).json()["written"] == 1_002
    assert (target / "a" / "b").read_text() == "last"
    (target / "a" / "b").write_text("LAST")
    assert cli("import", str(target), "--endpoints", store).json() == {"stored": 1, "unchanged": 1_001, "failed": []}


@pytest.mark.extended
def test_import_compares_more_values_than_fit_into_one_response_and_skips_an_invalid_key(
    cli: Cli, tmp_path: Path, prefix: str
) -> None:
    for number in range(18):
        (tmp_path / str(number)).write_bytes(b"x" * 1_000_000)
    too_long = tmp_path.joinpath(*["d" * 200] * 6)
    too_long.parent.mkdir(parents=True)
    too_long.touch()
    assert cli("import", str(tmp_path), "--prefix", prefix).json()["stored"] == 18
    report = cli("import", str(tmp_path), "--prefix", prefix).json()
    assert (report["stored"], report["unchanged"], len(report["failed"])) == (0, 18, 1)
