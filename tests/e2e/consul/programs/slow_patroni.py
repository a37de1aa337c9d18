"""Runs Patroni with PostgreSQL, one server on each gateway, while nodes are killed. Run it with `make compat`."""

import http.client
import json
import secrets
import signal
import subprocess
from contextlib import AbstractContextManager, ExitStack, closing, suppress

from tests.e2e.consul.programs.deployment import Deployment, run, running
from tests.e2e.consul.programs.postgres import PostgresHome, signal_postgres
from tests.support.cluster_harness import wait_until
from tests.support.consul_gateway import CALLER_TOKEN, TIMEOUT_S
from tests.support.ports import PortBlock

PASSWORD = secrets.token_hex()
TIMING = {"ttl": 20, "loop_wait": 2, "retry_timeout": 9}
"""Patroni accepts no shorter `ttl`."""


class Member:
    """One Patroni process and its PostgreSQL server."""

    def __init__(self, home: PostgresHome, name: str, gateway: str, first_port: int) -> None:
        self.name = name
        self.data = home.directory / name
        self.log = home.directory / f"{name}.log"
        self._home = home
        self._api_port, self._sql_port = first_port, first_port + 1
        self._file = home.directory / f"{name}.yml"
        self._file.write_text(json.dumps(self._configuration(gateway)))
        home.hand_over()

    def running(self) -> AbstractContextManager[subprocess.Popen[bytes]]:
        """Run Patroni for the length of a `with` block."""
        return running([str(self._home.patroni), str(self._file)], self._home.environment, self.log)

    def patronictl(self, *arguments: str) -> str:
        """Run `patronictl` through this member's gateway."""
        return run(["patronictl", "-c", str(self._file), *arguments], self._home.environment)

    def sql(self, statement: str) -> str:
        """Run a statement on this member's server, and return the rows."""
        command = ["psql", f"postgresql://postgres@127.0.0.1:{self._sql_port}", "-Atc", statement]
        return run(command, self._home.environment | {"PGPASSWORD": PASSWORD})

    def wait_until_primary(self) -> None:
        """Wait until this member holds the leader lock and accepts writes."""
        wait_until(lambda: self._has_role("primary"), f"{self.name} to hold the leader lock", TIMEOUT_S)
        wait_until(lambda: self.sql("SELECT pg_is_in_recovery()") == "f", f"{self.name} to accept writes")

    def wait_until_standby(self) -> None:
        """Wait until this member is the synchronous standby."""
        wait_until(lambda: self._has_role("sync"), f"{self.name} to be the synchronous standby", TIMEOUT_S)

    def _has_role(self, role: str) -> bool:
        connection = http.client.HTTPConnection("127.0.0.1", self._api_port, timeout=TIMEOUT_S)
        with closing(connection), suppress(ConnectionError):
            connection.request("GET", f"/{role}")
            return connection.getresponse().status == 200
        return False

    def _configuration(self, gateway: str) -> dict[str, object]:
        api, sql = f"127.0.0.1:{self._api_port}", f"127.0.0.1:{self._sql_port}"
        return {
            "namespace": "apps",
            "scope": "patroni",
            "name": self.name,
            "consul": {"host": gateway, "token": CALLER_TOKEN},
            "restapi": {"listen": api, "connect_address": api},
            "watchdog": {"mode": "off"},
            "bootstrap": {"dcs": {**TIMING, "synchronous_mode": True}, "initdb": [{"encoding": "UTF8"}, "no-sync"]},
            "postgresql": {
                "listen": sql,
                "connect_address": sql,
                "data_dir": str(self.data),
                "pgpass": f"{self.data}.pgpass",
                "parameters": {"unix_socket_directories": ""},
                "authentication": {
                    "superuser": {"username": "postgres", "password": PASSWORD},
                    "replication": {"username": "replicator", "password": PASSWORD},
                },
                "pg_hba": [f"host {database} all 127.0.0.1/32 scram-sha-256" for database in ("all", "replication")],
            },
        }


def test_patroni_switches_over_and_fails_over_without_losing_rows(
    home: PostgresHome, deployment: Deployment, ports: PortBlock
) -> None:
    first = Member(home, "pg1", deployment.addresses[0], ports.base)
    second = Member(home, "pg2", deployment.addresses[1], ports.base + 2)
    with ExitStack() as stack:
        stack.enter_context(first.running())
        deployment.kill_next_node()
        first.wait_until_primary()
        first.sql("CREATE TABLE notes AS SELECT 'bootstrap' AS note")

        second_patroni = stack.enter_context(second.running())
        deployment.kill_next_node()
        second.wait_until_standby()
        assert "demot" not in first.log.read_text().lower(), "a killed node must not disturb the primary"

        deployment.kill_next_node()
        first.patronictl("switchover", "--leader", first.name, "--candidate", second.name, "--force")
        second.wait_until_primary()
        first.wait_until_standby()
        second.sql("INSERT INTO notes VALUES ('switchover')")

        second_patroni.kill()
        signal_postgres(second.data, signal.SIGKILL)
        deployment.kill_next_node()
        first.wait_until_primary()
        first.sql("INSERT INTO notes VALUES ('failover')")

        assert first.sql("SELECT note FROM notes ORDER BY note").split() == ["bootstrap", "failover", "switchover"]
        # A restart also frees the shared memory that the killed server has left behind.
        stack.enter_context(second.running())
        second.wait_until_standby()
