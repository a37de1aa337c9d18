"""A gateway on a local file does not open that file to the other accounts of the machine."""

import http.client
import os
import socket
import sys

import pytest

from kvstore.tools.consul.http.caller_account import user_id_of
from tests.support.consul_gateway import CALLER_TOKEN, GatewayProcess, GuardedGateway

OTHER_USER_ID = 12_345
pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux reports the owner of a socket")
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can act as another account")


def status_for_other_account(gateway, method, headers):
    os.seteuid(OTHER_USER_ID)
    try:
        caller = socket.socket()
    finally:
        os.seteuid(0)
    with caller:
        caller.connect(("127.0.0.1", gateway.port))
        connection = http.client.HTTPConnection("127.0.0.1", gateway.port)
        connection.sock = caller
        connection.request(method, "/v1/kv/state", headers=headers)
        with connection.getresponse() as response:
            return response.status


@needs_root
def test_another_account_is_refused(tmp_path):
    with GatewayProcess([f"file:{tmp_path}/app.db"]) as gateway:
        assert gateway.put("kv/state", b"secret") is True
        assert [status_for_other_account(gateway, method, {}) for method in ("GET", "PUT", "DELETE")] == [403] * 3
        assert gateway.get("kv/state?raw").body == b"secret"


@needs_root
def test_a_caller_token_admits_another_account(tmp_path):
    with GuardedGateway([f"file:{tmp_path}/app.db"]) as gateway:
        assert status_for_other_account(gateway, "PUT", {"X-Consul-Token": CALLER_TOKEN}) == 200


def test_only_an_open_connection_has_an_owner():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = listener.getsockname()
        with socket.create_connection(address) as caller, listener.accept()[0] as accepted:
            caller.shutdown(socket.SHUT_WR)
            assert user_id_of(accepted.getpeername(), address) == os.geteuid()
            caller.close()
            assert user_id_of(accepted.getpeername(), address) is None
        assert user_id_of(address, ("127.0.0.1", 1)) is None
