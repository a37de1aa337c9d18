"""The commands in docs/guides/backup.md send backups to an S3 server on loopback, and restore from there."""

import os
import re
import shutil
import sys
import textwrap
import time
from contextlib import closing
from pathlib import Path

import pytest

import kvstore
from tests.e2e.deploy.production_guide import Shell
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.ports import PortBlock
from tests.support.repository import ROOT
from tests.support.requirements import require_program
from tests.support.tokens import ROOT_TOKEN

SECTION = (ROOT / "docs/guides/backup.md").read_text("utf-8").partition("\n## Send backups to S3\n")[2]
BLOCKS = [textwrap.dedent(block) for block in re.findall(r"```\w+\n(.*?) *```", SECTION.partition("\n## ")[0], re.S)]


@pytest.mark.extended
def test_scheduled_backups_reach_s3_encrypted_and_restore_after_the_machine_is_lost(tmp_path: Path) -> None:
    configure, create_key, write_script, crontab, restore = BLOCKS
    scheduled = f"env -i HOME=$HOME PATH=/usr/bin:/bin sh -c '{crontab.split(maxsplit=5)[5]}'"
    path = os.pathsep.join([str(Path(require_program("rclone")).parent), str(Path(sys.executable).parent), os.defpath])
    home, uploads = tmp_path / "home", tmp_path / "s3/my-bucket/kvstore"
    (home / "kvstore-backup").mkdir(parents=True)
    (uploads / "yearly").mkdir(parents=True)
    expired = uploads / "kvstore-20200101T030000.000Z.kvbackup"
    kept = {uploads / "yearly" / expired.name, uploads / "kvstore-before-upgrade.kvbackup"}
    for file in (expired, *kept):
        file.touch()
        os.utime(file, (time.time() - 31 * 86_400,) * 2)
    (tmp_path / "root.token").write_text(ROOT_TOKEN)
    flags = ["--root-token-file", str(tmp_path / "root.token")]
    ports = PortBlock()

    with ClusterHarness(tmp_path / "old", flags=flags) as old, ClusterHarness(tmp_path / "new", flags=flags) as new:
        addresses = {
            "https://s3.example.com": f"http://127.0.0.1:{ports.base}",
            "n1:7001,n2:7001,n3:7001": ",".join(old.endpoints),
            "new:7001": new.endpoints[0],
        }
        with (
            closing(Shell(addresses, {"PATH": path, "HOME": str(home)}, tmp_path)) as shell,
            kvstore.connect(old.endpoints, token=ROOT_TOKEN, timeout=60) as client,
        ):
            shell(f"rclone serve s3 s3 --addr 127.0.0.1:{ports.base} --auth-key ACCESS_KEY,SECRET_KEY &> s3.log &")
            wait_until(lambda: shell.exit_code(f"(: > /dev/tcp/127.0.0.1/{ports.base})") == 0, "the S3 server")
            shell(
                "kvstore token create backup --allow read --allow lock --allow admin --token-file root.token "
                f"--out ~/kvstore-backup/backup.token --endpoints {old.endpoints[0]}"
            )
            client.put("config/colour", "red")
            shell(configure + create_key + write_script + "cp ~/kvstore-backup/backup.key .")
            shutil.rmtree(home / "kvstore-backup/files")
            client.put("config/colour", "green")
            assert shell(scheduled) == ""
            files = set(uploads.rglob("*.kvbackup"))
            assert kept <= files
            assert expired not in files
            assert [shell.exit_code(f"kvstore backup check {file}") for file in files - kept] == [2, 2]

            old.kill(*old.names)
            shutil.rmtree(home)
            home.mkdir()
            shell(configure + restore)

        with kvstore.connect(new.endpoints, token=ROOT_TOKEN, timeout=60) as client:
            assert client.get("config/colour").text == "green"
    ports.release()
