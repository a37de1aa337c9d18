"""A loopback name resolves on a machine whose other interfaces have addresses of only the other family."""

import subprocess
import sys

import pytest

from tests.support.cluster_harness import clean_environment
from tests.support.repository import ROOT
from tests.support.requirements import cannot_run, require_program

NETWORK = """
"$IP" link set lo up && "$IP" link add name one type veth peer name two && "$IP" link set one up &&
"$IP" link set two up && "$IP" address add 2001:db8::1/64 dev one nodad || exit 77
exec "$@"
"""
PROGRAM = """
import asyncio, pathlib, sys, kvstore
from tests.support.cli_runner import Cli
from tests.support.cluster_harness import ClusterHarness
from tests.support.etcd import EtcdCluster

async def watch(address):
    async with kvstore.connect_async(address, timeout=30) as client, client.watch("k", initial=True) as events:
        assert (await anext(events)).key == "k"

directory, is_etcd = pathlib.Path(sys.argv[1]), sys.argv[2] == "etcd"
with EtcdCluster(directory) if is_etcd else ClusterHarness(directory, 1, replicas=1) as store:
    address = (store.address if is_etcd else store.url("n1")).replace("127.0.0.1", "localhost")
    with kvstore.connect(address, timeout=30) as client:
        client.put("k", "v")
    asyncio.run(watch(address))
    assert Cli([address]).started("get", "k").communicate() == (b"v", b"")
"""


@pytest.mark.parametrize("store", ["node", pytest.param("etcd", marks=pytest.mark.extended)])
@pytest.mark.extended
def test_clients_reach_localhost_on_an_ipv6_only_machine(tmp_path, store):
    if store == "etcd":
        require_program("etcd")
    namespace = [require_program("unshare"), "--map-root-user", "--net", "sh", "-c", NETWORK, "sh"]
    result = subprocess.run(
        [*namespace, sys.executable, "-c", PROGRAM, str(tmp_path), store],
        env=clean_environment(IP=require_program("ip")),
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=False,
        timeout=240,
    )
    if result.returncode == 77 or result.stderr.startswith("unshare:"):
        cannot_run(f"a network namespace cannot be set up: {result.stderr}")
    assert result.returncode == 0, result.stderr
