"""Runs the commands that a release had, and collects the facts about their output and exit codes."""

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

from tests.contracts.released.facts import command_facts, json_facts
from tests.contracts.released.pins import Facts
from tests.support.cli_runner import Cli, CommandResult
from tests.support.cluster_harness import kvstore_command
from tests.support.scripted_node import reserve_unreachable_url


class Recorder:
    """Runs commands, and records the facts about each result under the command line."""

    def __init__(self, endpoints: list[str]) -> None:
        self.cli = Cli(endpoints, {"KVSTORE_TIMEOUT": "30s"})
        self.facts: Facts = {}

    def __call__(
        self, line: str, *arguments: str, variables: dict[str, str] | None = None, **options: Any
    ) -> CommandResult:
        """Run a command. The further arguments and the values of the variables may differ between runs."""
        variables = variables or {}
        result = self.cli(*line.split(), *arguments, **variables)
        subject = "".join(f"{name}=... " for name in variables) + f"kvstore {line}" + (" ..." if arguments else "")
        assert subject not in self.facts
        self.facts[subject] = command_facts(result, **options)
        return result


def command_line_facts(endpoints: list[str]) -> Facts:
    run = Recorder(endpoints)
    for step in (
        *(_keys, _locks_and_votes, _bulk_transfers, _history, _copies, _consistency),
        *(_administration, _atomic_mirror_histories, _installed_programs),
    ):
        step(run)
    return run.facts


def _keys(run: Recorder) -> None:
    run("put c/a hello --ttl 1h --content-type text/plain")
    run("put c/a late --create")
    run("get c/a", is_text=True)
    run("get c/a -o json")
    run("list c/ --values")
    run("list r/ --start r/a --end r/d --after r/c --reverse --delimiter /")
    run("delete c/b")
    run("get c/b")
    run("get c/a --consistency some")
    error = run("-o json put c/a late --create").err
    run.facts["an error as JSON"] = list(json_facts(json.loads(error)))
    with reserve_unreachable_url() as url:
        run("get c/a --timeout 1s", variables={"KVSTORE_ENDPOINTS": url.removeprefix("http://")})
    uri = "kvstore://" + ";".join(url.removeprefix("http://") for url in run.cli.endpoints)
    run("get c/a", variables={"KVSTORE_ENDPOINTS": uri}, is_text=True)
    run("incr c/n --by 5", is_text=True)
    run("append c/log started")
    run("touch c/log --ttl 1h")
    run("getset c/log again", is_text=True)
    run("exists c/b")
    run("count c/ -o json")
    Path("txn.json").write_text('[{"op": "incr", "key": "c/n"}, {"op": "get", "key": "c/a"}]')
    run("txn txn.json")
    run("incr w/weak --by 5 --consistency weak --ttl 1h30m", is_text=True)
    run("append w/weak-log started --consistency eventual")


def _locks_and_votes(run: Recorder) -> None:
    token = run("lock acquire c --ttl 10m --owner one").json()["token"]
    run("lock acquire c")
    run("lock show c")
    run("lock list c")
    run("lock renew c", token)
    run("lock release c", variables={"KVSTORE_TOKEN": token})
    script = 'echo "$KVSTORE_LOCK ${KVSTORE_FENCE:+fence} ${KVSTORE_ENDPOINTS:+endpoints}"; exit 42'
    run("lock run c --ttl 10m -- sh -c", script, is_text=True)
    run("lock acquire broken --ttl 600")
    run("lock break broken")
    token = run("elect campaign c --ttl 10m").json()["token"]
    run("elect leader c")
    run("elect resign c", token)
    run("vote c one --value 1")
    run("vote c one --file votes.db")
    run("vote brief one --ttl 1h")


def _bulk_transfers(run: Recorder) -> None:
    run("export exported --prefix c/")
    run("import exported --prefix c/again/")
    run("delete --prefix c/again/")
    run("export - --prefix c/log")
    Path("keys.csv").write_text("key,value\ncolour,blue\n")
    run("import keys.csv --prefix c/csv/")
    run("backup all.kvbackup")
    run("backup create-key new.key")
    run("copy all.kvbackup copy.db --prefix c/")
    run("--file copy.db get c/a", is_text=True)
    run("restore --accept-partial")
    run("list c/csv/ --snapshot")
    run("count c/csv/ --snapshot", is_text=True)
    run("export - --prefix c/log --snapshot")
    run("backup --to backups --keep 2 --keep-days 7")
    Path("repeated.csv").write_text("key,value,note\ncolour,blue,old\ncolour,red,new\n")
    run("import repeated.csv --prefix c/repeated/ --ignore-field note --allow-repeated")
    for name, text, flags in (
        ("a.json", '{"colour": "blue"}', ""),
        ("a.properties", "colour: bl\\\n  ue\n", ""),
        ("a.txt", "7|blue|colour\n", " --no-header --delimiter | --key-column 3 --value-column 2"),
    ):
        Path(name).write_text(text)
        run(f"import {name} --prefix c/imported/{name}/{flags}")
    imported = run("list c/imported/ --values").json()["keys"]
    run.facts["the imported files"] = [f"{entry['key']} is {entry['value']}" for entry in imported]


def _history(run: Recorder) -> None:
    run("policy set c/h/ --keep-versions 5 --keep-for 30d --value-bytes-max 1KiB")
    run("policy list")
    run("policy update c/h/ --keys-max 100 --bytes-max 1MiB")
    run("usage -o json", varies=True, depth=1)
    old, new = (run(f"put c/h/a {value}").json()["version"] for value in ("first", "second"))
    run("history c/h/a --limit 2")
    run("rollback c/h/a --if-match", new, old)
    run("rollback c/h/a -o json --if-match", new, old)
    run("get c/h/a", is_text=True)
    run("rollback --prefix c/h/ --to 1h --dry-run")
    run("rollback --prefix c/h/ --to 1h --yes")
    run("history c/h/a --erase --yes")
    run("policy remove c/h/")


def _copies(run: Recorder) -> None:
    run("--file source.db policy set p/ --keep-versions 5")
    run("--file source.db put p/a first")
    run("--file source.db history --prefix p/ --since", "2020-01-31 12:00 UTC")
    run("copy source.db target.db --policies --delete")
    run("--file target.db policy list")
    run("--file source.db history --prefix p/ --erase --yes")
    for file in Path().glob("source.db*"):
        file.unlink()
    run("--file source.db put p/b second")
    run("copy source.db target.db --delete --accept-source=always")
    run("promote target.db")
    run("copy source.db target.db --into-promoted")
    run("demote target.db")
    run("--file target.db status")


def _consistency(run: Recorder) -> None:
    run("get c/a --max-staleness 1h", is_text=True)
    run("exists c/a --max-staleness 1h")
    run("policy set c/b/ --consistency weak -r 2 -w quorum --writes-need quorum")
    run("policy show c/b/ -o json")
    run("put c/b/a late -w 1")
    run("policy remove c/b/")


def _administration(run: Recorder) -> None:
    run("status", varies=True)
    run("health")
    run("health --cluster -o json", varies=True, depth=1)
    run("health --cluster --without n2 --without n3")
    run("replicas c/a", varies=True)
    run("repair --partition 7")
    run("token create shop --allow read:app/ --expires 90d -o json")
    run("token create importer --allow write:c/ --offline 24h --rate 500/s -o json")
    run("token list")
    run("token extend shop --expires 180d -o json")
    run("token rotate shop --grace 1d -o json")
    run("token revoke shop")
    run("top --once -o json", varies=True, depth=2)
    run("top --keys --once -o json", varies=True, depth=1)
    run("trace c/a -o json", varies=True, depth=1)
    run("cluster replicas 2", varies=True, depth=1)
    run("cluster abort")
    for name, read_value in (("valid", "b"), ("violated", "a")):
        events = [
            *({"type": kind, "op": "put", "value": value} for value in "ab" for kind in ("invoke", "ok")),
            {"type": "invoke", "op": "read"},
            {"type": "ok", "op": "read", "value": read_value},
        ]
        _write_history(name, "k", events)
        run(f"verify --history {name}.jsonl -o json", depth=2)


def _atomic_mirror_histories(run: Recorder) -> None:
    for name, mirrored in (("whole-transfer", 5), ("half-transfer", 0)):
        events: list[dict[str, Any]] = [
            {"type": "invoke", "op": "transfer", "value": "first", "from": "a", "to": "b", "amount": 5},
            {"type": "ok", "op": "transfer"},
        ]
        for op, balance in (("mirror-audit", mirrored), ("audit", 5)):
            events.append({"type": "invoke", "op": op})
            events.append({"type": "ok", "op": op, "value": ["first"], "balances": {"a": -5, "b": balance}})
        _write_history(name, "bank", events)
        run(f"verify --history {name}.jsonl -o json", varies=True, depth=1)


def _write_history(name: str, key: str, events: list[dict[str, Any]]) -> None:
    lines = [json.dumps({"process": 1, "key": key, "at": at} | event) + "\n" for at, event in enumerate(events)]
    Path(f"{name}.jsonl").write_text("".join(lines))


def _installed_programs(run: Recorder) -> None:
    """Run the module and the installed script. The other commands are forked from the fork server."""
    version = subprocess.run(kvstore_command("--version"), capture_output=True, check=False)
    run.facts["python -m kvstore --version"] = [f"exit code {version.returncode}"]
    command = [str(Path(sys.executable).with_name("kvstore")), "watch", "c/a", "--initial", "--values"]
    with subprocess.Popen(command, env=run.cli.environment(), stdout=subprocess.PIPE) as watch:
        try:
            run.facts["kvstore watch c/a --initial --values"] = list(json_facts(json.loads(watch.stdout.readline())))
        finally:
            watch.kill()
